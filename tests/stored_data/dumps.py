"""Dumps and loads the contents of PostgreSQL, MariaDB, Redis and MongoDB as text.

A loaded database must look like the original after an upgrade, and not like a restored dump. So the SQL omits the
column ``seal``, whose default gives the exact value, and it prepares the branch that was prepared in the original.
"""

import json
import subprocess
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pymysql
from pymysql.constants import CLIENT

_USER_TABLES = "table_schema NOT IN ('pg_catalog', 'information_schema')"


def dump_postgresql(url: str) -> str:
    """Return the database as SQL. This commits its prepared branch, in order to read the rows."""
    schema = subprocess.check_output(["pg_dump", "--schema-only", "--no-owner", url], text=True).splitlines()
    lines = ["BEGIN;", *(line for line in schema if line and not line.startswith(("--", "\\", "SET ")))]
    with psycopg.connect(url, autocommit=True) as connection:
        committed = _list_postgresql_rows(connection)
        sequences = "SELECT schemaname, sequencename, last_value FROM pg_sequences WHERE last_value IS NOT NULL"
        lines += [f"SELECT setval('{place}.{name}', {last});" for place, name, last in connection.execute(sequences)]
        lines += [*committed, "COMMIT;"]
        prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
        for (gid,) in connection.execute(prepared).fetchall():
            connection.execute(f"COMMIT PREPARED '{gid}'")
            added = _list_added(committed, _list_postgresql_rows(connection))
            lines += ["BEGIN;", *added, f"PREPARE TRANSACTION '{gid}';"]
    return "\n".join(lines)


def _list_postgresql_rows(connection: psycopg.Connection[Any]) -> list[str]:
    tables = connection.execute(
        "SELECT table_schema || '.' || table_name, array_agg(quote_ident(column_name) ORDER BY ordinal_position) "
        f"FROM information_schema.columns WHERE {_USER_TABLES} AND column_name <> 'seal' GROUP BY 1 ORDER BY 1"
    ).fetchall()
    return [
        f"INSERT INTO {table} ({', '.join(columns)}) OVERRIDING SYSTEM VALUE VALUES ({', '.join(row)});"
        for table, columns in tables
        for row in connection.execute(f"SELECT {', '.join(f'quote_nullable({each})' for each in columns)} FROM {table}")
    ]


def load_postgresql(url: str, sql: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(sql)


def dump_mariadb(url: str) -> str:
    """Return the database as SQL. This commits the server's prepared branch, in order to read the rows."""
    with closing(_connect_to_mariadb(url)) as connection:
        tables = [table for (table,) in _query(connection, "SHOW TABLES")]
        lines = [f"{_query(connection, f'SHOW CREATE TABLE {table}')[0][1]};" for table in tables]
        committed = _list_mariadb_rows(connection, tables)
        lines += committed
        for *_, xid in _query(connection, "XA RECOVER FORMAT='SQL'"):
            _query(connection, f"XA COMMIT {xid}")
            added = _list_added(committed, _list_mariadb_rows(connection, tables))
            lines += [f"XA START {xid};", *added, f"XA END {xid};", f"XA PREPARE {xid};"]
    return "\n".join(lines)


def _list_mariadb_rows(connection: Any, tables: list[str]) -> list[str]:
    inserts = []
    for table in tables:
        columns = ", ".join(f"`{name}`" for name, *_ in _query(connection, f"DESCRIBE {table}") if name != "seal")
        for row in _query(connection, f"SELECT {columns} FROM {table}"):
            values = [f"X'{each.hex()}'" if isinstance(each, bytes) else connection.escape(each) for each in row]
            inserts.append(f"INSERT INTO {table} ({columns}) VALUES ({', '.join(values)});")
    return inserts


def load_mariadb(url: str, sql: str) -> None:
    with closing(_connect_to_mariadb(url)) as connection, connection.cursor() as cursor:
        cursor.execute(sql)
        while cursor.nextset():
            pass


def _connect_to_mariadb(url: str) -> Any:
    parts = urlsplit(url)
    return pymysql.connect(
        host=parts.hostname,
        port=parts.port,
        user=parts.username,
        database=parts.path[1:],
        autocommit=True,
        client_flag=CLIENT.MULTI_STATEMENTS,
    )


def _query(connection: Any, sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def _list_added(before: list[str], after: list[str]) -> list[str]:
    assert set(before) <= set(after), "a recorded branch may only insert rows"
    return [row for row in after if row not in before]


def dump_redis(db: Any) -> str:
    """Return the commands that create all keys, as JSON. Each character stands for one byte."""
    commands = []
    for key in sorted(db.keys()):
        match db.type(key):
            case b"string":
                commands.append([b"SET", key, db.get(key)])
            case b"hash":
                commands += [[b"HSET", key, *each] for each in db.hgetall(key).items()]
            case b"set":
                commands.append([b"SADD", key, *db.smembers(key)])
            case b"zset":
                members = db.zrange(key, 0, -1, withscores=True, score_cast_func=bytes)
                commands += [[b"ZADD", key, score, member] for member, score in members]
            case other:
                raise NotImplementedError(other)
        if (left_ms := db.pttl(key)) > 0:
            commands.append([b"PEXPIRE", key, b"%d" % left_ms])
    return json.dumps([[word.decode("latin-1") for word in command] for command in commands], indent=1)


def load_redis(db: Any, text: str) -> None:
    for name, *arguments in json.loads(text):
        db.execute_command(name, *(word.encode("latin-1") for word in arguments))


def dump_mongodb(db: Any) -> str:
    """Return the indexes and documents of each collection, as extended JSON."""
    from bson import json_util

    collections = {
        name: {"indexes": list(db[name].list_indexes()), "documents": list(db[name].find())}
        for name in sorted(db.list_collection_names())
    }
    return json_util.dumps(collections, json_options=json_util.CANONICAL_JSON_OPTIONS, indent=1)


def load_mongodb(db: Any, text: str) -> None:
    from bson import json_util

    for name, collection in json_util.loads(text).items():
        db.command("createIndexes", name, indexes=collection["indexes"])
        for document in collection["documents"]:
            db[name].insert_one(document)
