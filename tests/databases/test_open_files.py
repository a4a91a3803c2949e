"""A transaction commits even if the program has reached its limit of open files."""

import subprocess
import sys

import pytest

from raftcoord import Client
from raftcoord.config import Config
from tests.databases.banks import PostgreSqlBank

PROGRAM = """
import asyncio, os, resource, sys
import psycopg, raftcoord

def use_all_files():
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
    used = []
    try:
        while True:
            used.append(os.open("/dev/null", os.O_RDONLY))
    except OSError:
        return used

def synchronous(config, url):
    with raftcoord.Client.from_config(config) as client, psycopg.connect(url) as connection:
        client.cluster_id()
        use_all_files()
        with client.transaction() as tx:
            assert tx.txid
            tx.enlist(connection, "bank").execute("UPDATE accounts SET amount = amount + 1")

async def asynchronous(config, url):
    connecting = psycopg.AsyncConnection.connect(url)
    async with raftcoord.AsyncClient.from_config(config) as client, await connecting as connection:
        await client.cluster_id()
        use_all_files()
        async with client.transaction() as tx:
            assert tx.txid
            await (await tx.enlist(connection, "bank")).execute("UPDATE accounts SET amount = amount + 1")

def not_connected(config, url):
    with raftcoord.Client.from_config(config) as client:
        used = use_all_files()
        try:
            client.cluster_id(timeout=0.5)
        except raftcoord.Unavailable:
            for file in used:
                os.close(file)
            client.cluster_id()
            with psycopg.connect(url) as connection, client.transaction() as tx:
                tx.enlist(connection, "bank").execute("UPDATE accounts SET amount = amount + 1")

done = globals()[sys.argv[1]](*sys.argv[2:])
if done is not None:
    asyncio.run(done)
"""


@pytest.mark.parametrize("program", ["synchronous", "asynchronous", "not_connected"])
def test_first_transaction_commits_at_open_file_limit(
    program: str, config: Config, client: Client, pg: PostgreSqlBank
) -> None:
    """``not_connected``: the client has no connection to a node yet, and gets one when the program can open
    files again.
    """
    arguments = [sys.executable, "-c", PROGRAM, program, str(config.path), pg.url]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
    assert pg.balance() == 101
