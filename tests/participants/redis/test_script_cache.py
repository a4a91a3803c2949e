"""The script is sent once, and each write is applied once whenever Redis forgets the script."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId, Vote
from raftcoord.participants.redis.connection import RedisConnection
from tests.participants.redis.support import Scripted, Server, running

RELEASED_ACL = "~raftcoord:* +@read +@write +@transaction +@connection +eval +info +config|get"


def order(participant: Scripted) -> None:
    """Add 1 to the key "n" in each of two phases."""
    txid = TxId.new()
    assert participant.vote(lambda db: db.set("n", int(db.get("n") or 0) + 1), txid) == Vote.yes()
    participant.commit(txid)


def bytes_per_order(server: Server, participant: Scripted) -> int:
    order(participant)
    before = server.db.info()["total_net_input_bytes"]
    order(participant)
    return int(server.db.info()["total_net_input_bytes"] - before)


def test_script_is_sent_once(server: Server, scripted: Scripted) -> None:
    assert bytes_per_order(server, scripted) < 3_000
    server.db.script_flush()
    assert bytes_per_order(server, scripted) < 3_000


@pytest.mark.parametrize("fault", ["flush", "restart"])
def test_script_can_be_lost_before_any_command(
    fault: str, server: Server, scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []
    fault_at = -1

    def send_singly(
        self: RedisConnection, commands: Any, read: Any, send: Any = RedisConnection._send_and_receive
    ) -> list[Any]:
        responses = []
        for command in commands:
            if command[0] in ("EVAL", "EVALSHA", "MULTI", "EXEC"):
                if len(sent) == fault_at and fault == "flush":
                    server.db.script_flush()
                elif len(sent) == fault_at:
                    server.kill()
                    server.start()
                sent.append(command[0])
            responses += send(self, [command], read)
        return responses

    monkeypatch.setattr(RedisConnection, "_send_and_receive", send_singly)
    for position in range(8):
        order(scripted)
        sent.clear()
        order(scripted)
        assert sent == ["EVALSHA", "MULTI", "EVALSHA", "EXEC"] * 2
        fault_at = len(sent) + position
        order(scripted)
        assert "EVAL" in sent
        fault_at = -1
        assert int(server.db.get("n")) == 6 * (position + 1)
    assert not scripted.prepared()


def test_reads_are_watched_again_after_script_is_lost(server: Server, scripted: Scripted) -> None:
    """The failed EXEC ends the WATCH, so sending only the script again would overwrite another client's write."""
    order(scripted)
    reads: list[int] = []

    def add_100(db: Any) -> None:
        reads.append(int(db.get("n")))
        server.db.script_flush()
        if len(reads) == 2:
            server.db.incr("n")
        db.set("n", reads[-1] + 100)

    assert scripted.vote(add_100) == Vote.yes()
    assert (reads, server.db.get("n")) == ([2, 2, 3], b"103")


def test_user_without_evalsha_is_never_denied(server: Server) -> None:
    server.db.execute_command("ACL", "SETUSER", "released", "on", ">secret", "~n", "~x:*", *RELEASED_ACL.split())
    server.db.acl_log_reset()
    with closing(Scripted("stock", server.url.replace("//", "//released:secret@"))) as participant:
        order(participant)
        server.db.script_flush()
        order(participant)
        for _ in range(2):  # the second dry run inspects existing keys
            vote = participant.vote(
                lambda db: (db.xadd("x:1", {1: 1}), db.append("x:2", bytes(9_000)), db.hset("x:3", 1, 1))
            )
            assert vote == Vote.yes()
    assert (server.db.get("n"), server.db.execute_command("ACL", "LOG")) == (b"4", [])


def test_server_without_evalsha_is_accepted(tmp_path: Path) -> None:
    with (
        running(tmp_path, "--rename-command", "EVALSHA", "x") as server,
        closing(Scripted("stock", server.url)) as participant,
    ):
        order(participant)
        assert server.db.get("n") == b"2"
