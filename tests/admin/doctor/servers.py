"""Private database servers for tests that change settings or users."""

from collections.abc import Iterator
from contextlib import closing

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer


def small_server(kind: str, settings: dict[str, str], *statements: str) -> Iterator[DatabaseServer]:
    server = DatabaseServer(kind, settings=settings)
    try:
        server.start()
        with closing(drivers.connect(server.url())) as admin:
            for sql in statements:
                execute(admin, sql)
        yield server
    finally:
        server.stop()


def url_of(server: DatabaseServer, user: str, database: str = "") -> str:
    return f"{server.database.name}://{user}@{server.url(database).partition('@')[2]}"
