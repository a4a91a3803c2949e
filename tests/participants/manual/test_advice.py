"""A participant with data keeps it when its operator follows the errors."""

import asyncio
import re
import shutil
import sqlite3
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import ConfigError, State, StorageError, TxId, VoteKind, testing
from raftcoord.errors import CorruptionError
from raftcoord.participants import serve as serving
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import WrongCluster
from raftcoord.participants.interface.clusters import ClusterPart
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import write_local_config
from tests.support.until import until

EAST, WEST, NORTH = "00000000000000aa", "00000000000000bb", "00000000000000cc"

needs_shell = pytest.mark.skipif(not shutil.which("sqlite3"), reason="NOT TESTED: the sqlite3 shell is missing")


def add(key: str, amount: int) -> Any:
    return [{"op": "add", "key": key, "amount": amount}]


def sql(path: Path, *statements: str) -> list[Any]:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return [db.execute(each).fetchall() for each in statements][-1]


def refusal(path: Path, kind: type[Exception] = CorruptionError) -> str:
    with pytest.raises(kind) as raised:
        SqliteParticipant(path)
    return str(raised.value)


def remove_branch(advice: str, directory: Path) -> None:
    (command,) = re.findall(r'sqlite3 .*? "DELETE [^"]*"', advice)
    subprocess.run(command, shell=True, check=True, cwd=directory)


def leave_crashed_file(path: Path, backup: Path) -> None:
    """Create a backup with 100 for alice, and a file whose -wal file has a later commit of 5 more."""
    running = path.with_name("running.db")
    with closing(SqliteParticipant(running)) as bank:
        bank.open_accounts({"alice": 100})
    shutil.copy(running, backup)
    with closing(SqliteParticipant(running)) as bank:
        bank.prepare(txid := TxId.new(), add("alice", 5))
        bank.commit(txid)
        for suffix in ("", "-wal"):
            shutil.copy(f"{running}{suffix}", f"{path}{suffix}")


@needs_shell
@pytest.mark.parametrize("damaged", [0, 1])
def test_removing_damaged_branch_keeps_other_clusters_branch(tmp_path: Path, damaged: int) -> None:
    path, txid = tmp_path / "my bank.db", TxId.new()

    def parts(bank: SqliteParticipant) -> list[ClusterPart]:
        made = [ClusterPart(bank, name, name == "east", {}) for name in ("east", "west")]
        for part, cluster in zip(made, (EAST, WEST), strict=True):
            part.join(cluster)
        return made

    with closing(SqliteParticipant(path)) as bank:
        bank.open_accounts({"0": 100, "1": 100})
        for number, part in enumerate(parts(bank)):
            part.prepare(txid, add(str(number), 5))
    sql(path, f"UPDATE prepared SET crc = crc + 1 WHERE length(txid) = {(16, 24)[damaged]}")
    remove_branch(refusal(path), tmp_path)
    with closing(SqliteParticipant(path)) as bank:
        parts(bank)[1 - damaged].commit(txid)
        assert (bank.balance(str(damaged)), bank.balance(str(1 - damaged))) == (100, 105)


@needs_shell
def test_damaged_branch_is_applied_once_and_keeps_earlier_commits(tmp_path: Path) -> None:
    path = tmp_path / "bank.db"
    with closing(SqliteParticipant(path)) as bank:
        bank.open_accounts({"alice": 100})
    with testing.cluster() as cluster, cluster.client() as client, ExitStack() as stack:
        stop = stack.callback(serve_in_thread(lambda: SqliteParticipant(path), "bank", cluster.config))
        until(lambda: client.submit({"bank": add("alice", 20)}, wait="completed").committed)
        with client.transaction(wait="decided") as tx:
            tx.call("bank", add("alice", 5))
            stop()
        sql(path, "UPDATE prepared SET crc = crc + 1")
        advice = refusal(path)
        assert "from a backup" not in advice, "a backup lacks the commit of 20"
        assert client.resolve(tx.txid).state is State.COMMITTED
        sql(path, "UPDATE accounts SET amount = amount + 5")
        remove_branch(advice, tmp_path)
        stack.callback(serve_in_thread(lambda: SqliteParticipant(path), "bank", cluster.config))
        until(lambda: str(tx.txid) in str(client.admin.damages()))
        assert "do not apply it again" in advice, "the manual's repair of damage would"
        client.admin.acknowledge(tx.txid, "bank", "ann")
        until(lambda: client.submit({"bank": add("alice", 1)}, wait="completed").committed)
    assert sql(path, "SELECT amount FROM accounts") == [(126,)]


@needs_shell
def test_restoring_damaged_file_keeps_later_commits_readable(tmp_path: Path) -> None:
    path, backup, kept = tmp_path / "bank.db", tmp_path / "backup.db", tmp_path / "kept"
    leave_crashed_file(path, backup)
    sql(path, "INSERT INTO accounts VALUES ('bob', 'many')")
    advice = refusal(path)
    kept.mkdir()
    if "Move it and its -wal file" in advice:
        for file in tmp_path.glob("bank.db*"):
            shutil.move(file, kept)
    shutil.copy(backup, path)
    with closing(SqliteParticipant(path)) as bank:
        assert bank.balance("alice") == 100
    (command,) = re.findall(r"`(sqlite3 [^`]*)`", advice)
    assert "'alice',105" in subprocess.check_output(command.replace("FILE", path.name), shell=True, cwd=kept, text=True)


def test_removing_hard_link_keeps_commits_of_crashed_participant(tmp_path: Path) -> None:
    path, link = tmp_path / "bank.db", tmp_path / "link.db"
    leave_crashed_file(path, tmp_path / "backup.db")
    link.hardlink_to(path)
    keeps_wal = "keep the name that has a -wal file" in refusal(link, ConfigError)
    kept, removed = (path, link) if keeps_wal else (link, path)
    removed.unlink()
    with closing(SqliteParticipant(kept)) as bank:
        assert bank.balance("alice") == 105


def test_renamed_cluster_keeps_accounts_and_former_clusters_branch(tmp_path: Path) -> None:
    with closing(SqliteParticipant(tmp_path / "bank.db")) as bank:
        bank.open_accounts({"alice": 100, "bob": 100})
        former = ClusterPart(bank, "east", True, {})
        former.join(EAST)
        former.prepare(txid := TxId.new(), add("alice", 5))
        with pytest.raises(WrongCluster, match="give it a new name"):
            ClusterPart(bank, "east", True, {}).join(NORTH)
        renamed = ClusterPart(bank, "north", True, {})
        renamed.join(NORTH)
        new = TxId.new()
        assert renamed.prepare(new, add("bob", 1)).kind is VoteKind.YES
        renamed.commit(new)
        assert (list(renamed.prepared()), list(former.prepared())) == ([], [txid])
        assert (bank.balance("alice"), bank.balance("bob")) == (100, 101)


class Orders(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS orders(name TEXT)",)

    def reserve(self, connection: Any, name: str) -> None:
        pass

    def confirm(self, connection: Any, name: str) -> None:
        connection.execute("INSERT INTO orders VALUES (?)", (name,))

    cancel = reserve


def test_restoring_participants_row_keeps_later_orders(tmp_path: Path) -> None:
    path, backup = tmp_path / "shop.db", tmp_path / "backup.db"
    with closing(Orders("orders", f"sqlite:///{path}")) as orders:
        orders.join(EAST)
        identity = orders.identity()
        sql(path, f"VACUUM INTO '{backup}'")
        orders.prepare(committed := TxId.new(), "committed")
        orders.commit(committed)
        orders.prepare(prepared := TxId.new(), "prepared")
        sql(path, "DELETE FROM raftcoord_participants")
        with pytest.raises(StorageError, match="copy only that table's rows from a backup"):
            orders.identity()
    sql(path, f"ATTACH '{backup}' AS b", "INSERT INTO raftcoord_participants SELECT * FROM b.raftcoord_participants")
    with closing(Orders("orders", f"sqlite:///{path}")) as orders:
        assert (orders.identity(), orders.cluster()) == (identity, EAST)
        orders.commit(prepared)
    assert sql(path, "SELECT name FROM orders") == [("committed",), ("prepared",)]


@pytest.mark.parametrize("command", ["replace", "forget"])
def test_mistaken_replace_or_forget_keeps_former_state_usable(tmp_path: Path, command: str) -> None:
    path = tmp_path / "bank.db"
    with closing(SqliteParticipant(path)) as bank:
        bank.open_accounts({"alice": 100})
    with testing.cluster() as cluster, cluster.client() as client, ExitStack() as stack:

        def serve(file: Path) -> Any:
            return stack.callback(serve_in_thread(lambda: SqliteParticipant(file), "bank", cluster.config))

        def replace(identity: str | None = None) -> None:
            until(lambda: client.admin.participants()[0].refused and not client.admin.participants()[0].sessions)
            client.admin.replace_participant("bank", "ann", identity=identity)

        stop = serve(path)
        until(lambda: client.submit({"bank": add("alice", 20)}, wait="completed").committed)
        with client.transaction(wait="decided") as tx:
            tx.call("bank", add("alice", 5))
            stop()
        if command == "forget":
            until(lambda: not client.admin.participants()[0].sessions)
            client.admin.forget_participant("bank", "ann")
            serve(path)
        else:
            stop = serve(tmp_path / "empty.db")
            replace()
            until(lambda: str(tx.txid) in str(client.admin.damages()))
            stop()
            serve(path)
            replace(client.admin.participants()[0].before)
        until(lambda: client.submit({"bank": add("alice", 1)}, wait="completed").committed)
    assert sql(path, "SELECT amount FROM accounts") == [(126,)]


def test_serve_in_running_loop_suggests_thread(tmp_path: Path) -> None:
    async def cell() -> None:
        serving.serve(lambda: SqliteParticipant(tmp_path / "a.db"), "bank", write_local_config(tmp_path))

    with pytest.raises(RuntimeError, match="serve_in_thread"):
        asyncio.run(cell())
    assert not (tmp_path / "a.db").exists()
