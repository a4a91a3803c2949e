"""A Redis participant whose server has lost commits, or whose settings can lose some."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import ConfigError, StorageError, TxId, limits
from raftcoord.participants.redis.connection import RedisConnection
from tests.participants.lost_commits import LostCommitTests, get_lost, is_stopped, order, vote
from tests.participants.redis.support import Scripted, Server, configured, running
from tests.support.until import until


class TestLostCommits(LostCommitTests):
    def back_up(self, server: Server) -> Callable[[], None]:
        copy = {key: server.db.dump(key) for key in server.db.scan_iter()}

        def restore() -> None:
            server.db.flushall()
            for key, value in copy.items():
                server.db.restore(key, 0, value)

        return restore

    def replace_identity(self, server: Server) -> None:
        server.db.hset("raftcoord:stock:state", "identity", "other")

    def test_loss_during_reserve_prevents_the_vote(self, server: Server, scripted: Scripted) -> None:
        """A proxy can send the end of a request to another server than its beginning."""
        restore = self.back_up(server)
        txid = order(scripted)
        assert not scripted.vote(lambda db: restore())
        assert get_lost(scripted) == {txid}

    def test_writable_replica_is_no_loss(self, server: Server, scripted: Scripted) -> None:
        restore = self.back_up(server)
        txid = order(scripted)
        restore()
        with running(server.directory / "primary", "--repl-diskless-sync-delay", "600") as primary:
            try:
                server.db.config_set("replica-read-only", "no")
                server.db.replicaof("127.0.0.1", primary.port)
                with pytest.raises(StorageError, match="is a replica"):
                    scripted.commit(txid)
            finally:
                server.db.replicaof("no", "one")
                server.db.config_set("replica-read-only", "yes")
        assert not get_lost(scripted)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("appendonly", "no"),
        ("appendfsync", "everysec"),
        ("no-appendfsync-on-rewrite", "yes"),
        ("maxmemory-policy", "allkeys-lru"),
    ],
)
def test_lossy_setting_refuses_only_new_votes(
    name: str, value: str, server: Server, scripted: Scripted, caplog: pytest.LogCaptureFixture
) -> None:
    committed, aborted = vote(scripted), vote(scripted)
    with configured(server, name, value):
        assert is_stopped(scripted)
        server.db.client_kill_filter(_type="normal")
        scripted.commit(committed)
        scripted.abort(aborted)
        assert (scripted.prepared(), is_stopped(scripted)) == (set(), True)
        assert "CONFIG REWRITE" in scripted._describe_durability_risk()[: limits.REASON_LENGTH_MAX]
    until(lambda: not is_stopped(scripted))
    assert caplog.text.count(f"`CONFIG SET {name}") == 1


def test_checks_need_no_round_trip(scripted: Scripted, monkeypatch: pytest.MonkeyPatch) -> None:
    round_trips = []

    def count(self: RedisConnection, commands: Any, read: Any, send: Any = RedisConnection._send_and_receive) -> Any:
        round_trips.append(commands)
        return send(self, commands, read)

    order(scripted)
    monkeypatch.setattr(RedisConnection, "_send_and_receive", count)
    order(scripted)
    assert len(round_trips) == 4


def test_sweep_notices_a_changed_setting(server: Server, scripted: Scripted) -> None:
    with configured(server, "appendfsync", "no"):
        scripted.prepared()
        assert "appendfsync is no" in scripted._describe_durability_risk()
    scripted.prepared()
    assert not scripted._describe_durability_risk()


def test_new_instance_finishes_branches_under_a_lossy_setting(server: Server, scripted: Scripted) -> None:
    txid = vote(scripted)
    with configured(server, "appendfsync", "everysec"), closing(Scripted("stock", server.url)) as restarted:
        assert "appendfsync is everysec" in restarted._describe_durability_risk()
        restarted.commit(txid)
        assert is_stopped(restarted)


def test_class_attribute_accepts_the_risk(server: Server) -> None:
    class Careless(Scripted):
        check_durability = False

    with configured(server, "appendfsync", "no"):
        with closing(Careless("stock", server.url)) as careless:
            assert not is_stopped(careless)
        with closing(Careless("stock", server.url, check_durability=True)) as careful:
            assert is_stopped(careful)


def test_denied_config_refuses_only_new_votes(server: Server) -> None:
    server.db.execute_command("ACL", "SETUSER", "limited", "on", ">secret", "+@all", "~*")
    with closing(Scripted("stock", server.url.replace("//", "//limited:secret@"))) as participant:
        txid = vote(participant)
        server.db.execute_command("ACL", "SETUSER", "limited", "-config")
        assert is_stopped(participant)
        assert "refuses CONFIG GET" in participant._describe_durability_risk()
        participant.commit(txid)


@pytest.mark.parametrize("had_file", [False, True])
def test_votes_wait_until_append_only_file_is_written(had_file: bool, tmp_path: Path) -> None:
    with running(tmp_path, "--appendonly", "yes" if had_file else "no") as server:
        server.db.set("key", 1)
        if had_file:
            server.db.bgrewriteaof()
            until(lambda: server.db.info()["aof_base_size"] and not server.db.info()["aof_rewrite_in_progress"])
            participant = Scripted("stock", server.url)
            server.db.config_set("appendonly", "no")
            assert is_stopped(participant)
        server.db.config_set("rdb-key-save-delay", 60_000_000)
        server.db.config_set("appendonly", "yes")
        with closing(participant if had_file else Scripted("stock", server.url)) as participant:
            assert is_stopped(participant)
            assert "not finished writing" in participant._describe_durability_risk()


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_restart_without_appendonly_changes_nothing(has_snapshot: bool, tmp_path: Path) -> None:
    """The append-only file has everything, so a write to the stale server would be lost with the repair."""

    def restart(*arguments: str) -> None:
        server.kill()
        server.arguments = arguments
        server.start()

    with running(tmp_path) as server, closing(Scripted("stock", server.url)) as participant:
        early = vote(participant)
        if has_snapshot:
            server.db.save()
        late = vote(participant)
        restart("--appendonly", "no")
        calls: list[Callable[[], Any]] = [
            lambda: participant.commit(early),
            lambda: participant.commit(late),
            lambda: participant.prepare(TxId.new(), None),
            participant._verify_store_history,
        ]
        for call in calls:
            with pytest.raises(StorageError, match="restart Redis with appendonly yes") as raised:
                call()
            assert "`CONFIG SET" not in str(raised.value)
        with pytest.raises(ConfigError, match="If `appendonlydir` exists"):
            Scripted("stock", server.url)
        assert server.db.info()["rdb_changes_since_last_save"] == 0
        restart()
        participant.commit(early)
        participant.commit(late)
        order(participant)
