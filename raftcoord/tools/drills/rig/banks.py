"""Runs a drill's SQLite banks, several per process, and reads their books for the audit.

    python -m raftcoord.tools.drills.rig.banks --config cluster.yaml --name banks-1 bank-aa=aa.db bank-bb=bb.db

Running one process per bank would overload a small machine with context switches. Each bank is a separate
participant, with its own worker, thread and database; kill -9 of the process kills them all. The process prints
``raftcoord participant NAME ready`` when a node has admitted every bank, and ends on SIGTERM or SIGINT. Exit codes: 0
stopped, 1 failed with one sentence on stderr, 2 usage.

The audit reads the books with its own SQL, and not through the participant under audit.
"""

import argparse
import asyncio
import contextlib
import logging
import sqlite3
import sys
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from raftcoord._internal.concurrency import loops
from raftcoord._internal.env import Env
from raftcoord.config import Config
from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import Worker
from raftcoord.processes import daemon
from raftcoord.rpc.local_secret import find_secret
from raftcoord.tls.keyring import load_keyring
from raftcoord.tls.principals import Principal, Role
from raftcoord.tools.drills.rig.audit import Books
from raftcoord.tools.drills.rig.orders import OpeningBalances
from raftcoord.types import Branch, State, TxId


def create_bank_databases(directory: Path, opening: OpeningBalances) -> dict[Branch, Path]:
    """Create a database with the opening accounts for each bank, and return the paths."""
    paths = {bank: directory / f"{bank}.db" for bank in opening}
    for bank, path in paths.items():
        with closing(SqliteParticipant(path)) as participant:
            participant.open_accounts(opening[bank])
    return paths


def read_books(path: Path) -> Books:
    """Read a bank's books from a single snapshot. Raises CorruptionError if the database is unreadable."""
    try:
        with closing(_connect_read_only(path)) as db:
            db.execute("BEGIN")
            balances = dict(db.execute("SELECT key, amount FROM accounts"))
            finished = {
                TxId(txid): State(verdict) for txid, verdict in db.execute("SELECT txid, verdict FROM finished")
            }
            prepared = tuple(TxId(txid) for (txid,) in db.execute("SELECT txid FROM prepared"))
    except sqlite3.Error as error:
        raise CorruptionError(
            f"the bank's database {path} cannot be read ({error}); keep the file and report the error"
        ) from None
    return Books(balances, finished, prepared)


def list_prepared_txids(paths: Mapping[Branch, Path]) -> list[TxId]:
    """Return the txids of all prepared branches in the given SQLite databases."""
    found = []
    for path in paths.values():
        with closing(_connect_read_only(path)) as db:
            found += [TxId(txid) for (txid,) in db.execute("SELECT txid FROM prepared")]
    return found


def _connect_read_only(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None, timeout=5.0)


# -- the process ------------------------------------------------------------------------------------------------------


def main(arguments: list[str] | None = None) -> int:
    """Run the banks until they are stopped, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m raftcoord.tools.drills.rig.banks", description="Several banks in one process."
    )
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--name", required=True, help="their name in the ready line")
    parser.add_argument("banks", nargs="+", metavar="BANK=DB", help="a bank and its SQLite file")
    options = parser.parse_args(arguments)
    daemon.exit_with_parent()
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        banks = {}
        for text in options.banks:
            name, equals, path = text.partition("=")
            if not (name and equals and path):
                raise ConfigError(f"{text!r} is not a bank; write BANK=DB, such as bank-aa=bank-aa.db")
            banks[name] = Path(path)
        loops.run(_serve_banks(Config.load(options.config), options.name, banks))
    except RaftcoordError as error:
        print(f"raftcoord participant {options.name}: {error}", file=sys.stderr)
        return 1
    return 0


async def _serve_banks(config: Config, name: str, banks: Mapping[str, Path]) -> None:
    """Run one worker per bank until all are stopped. If a worker fails, raise its error."""
    addresses = [node.client for node in config.nodes]
    secret = find_secret(config, None)
    with contextlib.ExitStack() as stack:
        workers = []
        for bank, path in banks.items():
            keyring = load_keyring(config.tls, principal=Principal(Role.PARTICIPANT, bank))
            participant = stack.enter_context(closing(SqliteParticipant(path)))
            workers.append(Worker(participant, bank, addresses, Env.real(), keyring=keyring, secret=secret))

        def stop() -> None:
            for worker in workers:
                worker.stop()

        async def announce() -> None:
            for worker in workers:
                await worker.ready.wait()
            print(f"raftcoord participant {name} ready", flush=True)

        loops.handle_stop_signals(stop)
        serving = [asyncio.create_task(worker.run()) for worker in workers]
        announcing = asyncio.create_task(announce())
        try:
            done, _ = await asyncio.wait(serving, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            announcing.cancel()
            stop()
            await asyncio.wait(serving)


if __name__ == "__main__":
    sys.exit(main())
