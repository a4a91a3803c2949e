"""A Redis with data keeps it when its operator follows the participant's errors and the manual."""

import re
import shlex
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import redis

from raftcoord import ConfigError, StorageError, TxId, VoteKind, limits, testing
from raftcoord.outbox import NotDelivered
from raftcoord.outbox.adapters import broker_for
from raftcoord.participants.interface import NotPrepared
from raftcoord.participants.redis import RedisParticipant, VoteNo, server_check
from raftcoord.participants.serve import serve_in_thread
from tests.outbox.targets import message
from tests.participants.redis.support import Seats, Server
from tests.support.pages import section
from tests.support.paths import ROOT
from tests.support.until import until

DATA = {f"stock:{number}": 5 for number in range(100)}
DURABLE = "appendonly yes\nappendfsync always\n"


class UserServer(Server):
    """A server with Redis's default settings, and optionally a configuration file."""

    def command(self) -> tuple[list[str], dict[str, str]]:
        file = ["./redis.conf"] if (self.directory / "redis.conf").exists() else []
        return [self.program, *file, "--bind", "127.0.0.1", "--port", str(self.port)], {}

    def stop(self) -> None:
        """Stop the server as a service manager does."""
        assert self._process is not None
        self._process.terminate()
        self._process.wait(60)
        self._process = None
        self.db.connection_pool.disconnect()

    def restart(self) -> None:
        self.stop()
        self.start()

    def crash(self) -> None:
        self.kill()
        self.db.connection_pool.disconnect()
        self.start()

    def has_data(self) -> bool:
        return bool(self.db.mget(list(DATA)) == [b"5"] * len(DATA))


Start = Callable[..., UserServer]


@pytest.fixture(params=["redis-server", "valkey-server"])
def start(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    if not shutil.which(request.param):
        pytest.skip(f"NOT TESTED: {request.param} is missing. RAFTCOORD_INSTALL_SERVERS=1 scripts/test installs it")

    def start_with_data(configuration: str | None = None) -> UserServer:
        server = UserServer(tmp_path_factory.mktemp("redis"), request.param)
        if configuration is not None:
            (server.directory / "redis.conf").write_text(configuration)
        stack.callback(server.kill)
        stack.callback(server.db.close)
        server.start()
        server.db.mset(DATA)
        return server

    with ExitStack() as stack:
        yield start_with_data


def refusal(server: Server) -> str:
    """Return why a new participant refuses to start, or to vote."""
    try:
        with closing(Seats("seats", server.url)) as seats:
            assert seats.prepare(TxId.new(), "a0").kind is VoteKind.NO
            return seats._describe_durability_risk()
    except ConfigError as error:
        return str(error)


def follow(advice: str, server: UserServer) -> None:
    """Run the Redis commands in the advice, and wait for the INFO fields that it names, in their order."""
    for command, field, value in re.findall(r"`((?:CONFIG|SAVE)[^`]*)`|\b(aof_\w+):(\w+)", advice):
        if field:
            until(lambda field=field, value=value: str(server.db.info("persistence")[field]) == value)
        elif command == "CONFIG REWRITE" and not server.db.info()["config_file"]:
            assert "start command" in advice
            server.arguments = tuple(
                word
                for name, setting in server.db.config_get("appendonly", "appendfsync").items()
                for word in (f"--{name}", setting)
            )
        else:
            server.db.execute_command(*command.split())


def sell(url: str, seat: str) -> None:
    with closing(Seats("seats", url)) as seats:
        txid = TxId.new()
        assert seats.prepare(txid, seat).kind is VoteKind.YES
        seats.commit(txid)


def sold(server: Server) -> list[str]:
    return [seat.decode() for seat in server.db.lrange("seats:sold", 0, -1)]


@pytest.mark.parametrize(("source", "configuration"), [("error", None), ("error", ""), ("page", "")])
def test_switching_on_append_only_file_keeps_data(start: Start, source: str, configuration: str | None) -> None:
    server = start(configuration)
    server.db.config_set("rdb-key-save-delay", 1000)  # a restart that does not wait would interrupt the rewrite
    advice = refusal(server) if source == "error" else section("Change a server that has data")
    assert "empties the server" in advice
    assert advice.index("appendonlydir") < advice.index("empties the server") < advice.index("`CONFIG SET appendonly")
    follow(advice, server)
    server.crash()
    sell(server.url, "a1")
    server.crash()
    assert (server.has_data(), sold(server)) == (True, ["a1"])


@pytest.mark.parametrize("page", ["redis.md", "outbox.md"])
def test_guide_does_not_overwrite_snapshot_in_current_directory(start: Start, page: str) -> None:
    server = start()
    server.stop()
    guide = (ROOT / "docs" / "guides" / page).read_text()
    (setup, options), *_ = re.findall(r"```sh.*\n((?:mkdir .*\n)?)redis-server (.*) &\n", guide)
    subprocess.run(["sh", "-c", setup], cwd=server.directory, check=True)
    server.arguments = tuple(shlex.split(options))
    server.start()
    sell(server.url, "a1")
    server.stop()
    server.arguments = ()
    server.start()
    assert server.has_data()


def test_upgrade_keeps_data_of_server_without_persistence(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server = start('save ""\n')
    monkeypatch.setattr(server_check, "_VERSION_MIN", 99)
    follow(refusal(server), server)
    server.restart()
    assert server.has_data()


@pytest.mark.parametrize("source", ["participant", "relay"])
def test_full_cache_stays_writable_without_eviction(
    start: Start, source: str, caplog: pytest.LogCaptureFixture
) -> None:
    server = start(f"{DURABLE}maxmemory-policy allkeys-lru\n")
    server.db.set("cached", bytes(1_000_000))
    server.db.config_set("maxmemory", limit := server.db.info()["used_memory"] + 500_000)
    if source == "relay":
        with closing(broker_for(server.url)) as relay, pytest.raises(NotDelivered):
            relay.send(message())
    advice = caplog.text if source == "relay" else refusal(server)
    assert re.search(r"start command if it has \w+ options?", advice)  # an option overrides the rewritten file
    if re.search(r"raise maxmemory.*noeviction`", advice):
        server.db.config_set("maxmemory", limit * 4)
    follow(advice, server)
    server.crash()
    assert server.db.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    for number in range(3):
        server.db.set(f"cached:{number}", bytes(1_000_000))
    sell(server.url, "a1")
    assert server.has_data()


def test_documented_acl_runs_participant_and_refuses_flush(start: Start) -> None:
    server = start(DURABLE)
    for line in (
        section("Access control", having="ACL SETUSER")
        .split("```")[1]
        .strip()
        .replace("~stock:*", "~seats:*")
        .splitlines()
    ):
        server.db.execute_command(*line.split())
    server.restart()
    url = server.url.replace("//", "//stock:PASSWORD@")
    sell(url, "a1")
    assert server.db.info("commandstats")["cmdstat_evalsha"]["calls"]
    with closing(Seats("seats", url, retention_ms=1)) as seats:
        seats.join("00000000000000aa")
        txid = TxId.new()
        assert seats.prepare(txid, "a2").kind is VoteKind.YES
        assert set(seats.prepared()) == {txid}
        seats.abort(txid)
    with closing(redis.Redis.from_url(url)) as restricted:
        for command in ("FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "CONFIG SET appendonly no"):
            with pytest.raises(redis.exceptions.NoPermissionError):
                restricted.execute_command(*command.split())
    assert (server.has_data(), sold(server)) == (True, ["a1"])
    assert server.db.acl_whoami() == "default"
    assert server.db.config_rewrite(), "the existing user keeps its rights"


class DailyQuota(RedisParticipant):
    """Follows the guide's rule for keys that expire."""

    def reserve(self, redis: Any, call: Any) -> None:
        key = f"used:{call['user']}:{call['day']}"
        if int(redis.get(key) or 0) + call["amount"] > 100:
            raise VoteNo("quota exceeded")
        redis.incrby(key, call["amount"])
        redis.expire(key, 2 * 86_400)  # outlasts the day

    def confirm(self, redis: Any, call: Any) -> None:
        pass

    def cancel(self, redis: Any, call: Any) -> None:
        key = f"used:{call['user']}:{call['day']}"
        if redis.exists(key):
            redis.decrby(key, call["amount"])


@pytest.mark.parametrize("expires", ["never", "before cancel", "during cancel"])
def test_cancel_leaves_expired_key_and_next_period_unchanged(expires: str, server: Server) -> None:
    def expire() -> None:
        until(lambda: not server.db.exists("used:ann:1"))

    class Quota(DailyQuota):
        def cancel(self, redis: Any, call: Any) -> None:
            super().cancel(redis, call)
            if expires == "during cancel":
                expire()

    with closing(Quota("quota", server.url)) as quota:
        for txid, day in (first := TxId.new(), 1), (TxId.new(), 2):
            assert quota.prepare(txid, {"user": "ann", "day": day, "amount": 30}).kind is VoteKind.YES
        if expires != "never":
            server.db.pexpire("used:ann:1", 200)
        if expires == "before cancel":
            expire()
        quota.abort(first)
    assert server.db.mget("used:ann:1", "used:ann:2") == [b"0" if expires == "never" else None, b"30"]
    assert -1 not in (server.db.ttl("used:ann:1"), server.db.ttl("used:ann:2"))


def test_shorter_retention_frees_full_server(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server, advice = start(DURABLE), section("Stored keys")
    with closing(Seats("seats", server.url)) as seats:
        for txid, seat in (finished := TxId.new(), "a1"), (pending := TxId.new(), "a2"):
            assert seats.prepare(txid, seat).kind is VoteKind.YES
        seats.commit(finished)
        before = server.db.info()["used_memory"]
        for _ in range(30):
            server.db.zadd("raftcoord:seats:committed", {str(TxId.new()): finished.ms for _ in range(1_000)})
        growth = server.db.info()["used_memory"] - before
        assert "to 150 bytes" in advice
        assert growth / 30_000 < 150
        server.db.config_set("maxmemory", before + growth // 2)
        with pytest.raises(StorageError, match="maxmemory"):
            seats.commit(pending)
    assert f"at least {limits.RETENTION_MS_MIN // 60_000} minutes" in advice
    assert f"can run for {limits.TIMEOUT_MS_MAX // 60_000} minutes" in advice
    monkeypatch.setattr(time, "time", (time.time() + 3_600).__float__)
    with closing(Seats("seats", server.url, retention_ms=limits.RETENTION_MS_MIN)) as seats:
        assert seats.prepared() == {pending}
        seats.commit(pending)
        assert seats.prepare(finished, "a3").kind is VoteKind.NO
        with pytest.raises(NotPrepared):
            seats.commit(finished)
    assert (server.has_data(), sold(server)) == (True, ["a1", "a2"])


def test_sentinel_is_refused_with_alternative(tmp_path: Path, server: Server) -> None:
    (tmp_path / "redis.conf").touch()
    sentinel = UserServer(tmp_path, server.program, "--sentinel")
    with closing(sentinel.db), ExitStack() as stack:
        stack.callback(sentinel.kill)
        sentinel.start()
        assert "a primary that Sentinel does not manage" in refusal(sentinel)


def test_planned_failover_keeps_branches_through_restarts(start: Start) -> None:
    old, new = start(f"{DURABLE}repl-diskless-sync-delay 0\n"), start("")
    new.db.replicaof("127.0.0.1", old.port)
    new.db.config_rewrite()
    until(lambda: new.db.info()["master_link_status"] == "up")
    with closing(Seats("seats", old.url)) as seats:
        txid = TxId.new()
        assert seats.prepare(txid, "a1").kind is VoteKind.YES
        before, _, after = section("Switch to a replica").partition("`FAILOVER`")
        assert "(#change-a-server-that-has-data)" in before
        follow(section("Change a server that has data"), new)
        old.db.execute_command("FAILOVER")
        until(lambda: new.db.info()["role"] == "master" and old.db.info()["master_failover_state"] == "no-failover")
        with pytest.raises(StorageError):
            seats.commit(txid)
    for server in (old, new):
        follow(after, server)
    assert "URL" in after
    with closing(Seats("seats", new.url)) as seats:
        seats.commit(txid)
    for server in (old, new):
        server.crash()
    sell(new.url, "a2")
    assert (new.has_data(), sold(new), old.db.info()["role"]) == (True, ["a1", "a2"], "slave")


def test_snapshot_is_restored_after_flush(start: Start, tmp_path: Path) -> None:
    server = start(DURABLE)
    with closing(Seats("seats", server.url)) as seats:
        txid = TxId.new()
        assert seats.prepare(txid, "a1").kind is VoteKind.YES
        server.db.save()
        backup = shutil.copy(server.directory / "dump.rdb", tmp_path)
        server.db.flushall()
        with pytest.raises(StorageError, match=r"Restore the data.*ignores dump.rdb"):
            seats.prepared()
        server.stop()
        advice = section("Restore a snapshot")
        for name in re.findall(r"move `(\w+)`", advice):
            shutil.move(server.directory / name, tmp_path)
        shutil.copy(backup, server.directory)
        server.arguments = tuple(" ".join(re.findall(r"`(--[^`]*)`", advice)).split())
        server.start()
        assert "(#change-a-server-that-has-data)" in advice
        follow(section("Change a server that has data"), server)
        server.arguments = ()
        server.crash()
        seats.commit(txid)
    assert (server.has_data(), sold(server)) == (True, ["a1"])


def test_participant_is_replaced_after_its_records_are_lost(start: Start) -> None:
    server = start(DURABLE)
    with testing.cluster() as cluster, cluster.client() as client, ExitStack() as stack:
        stop = stack.callback(serve_in_thread(lambda: Seats("seats", server.url), "seats", cluster.config))
        until(lambda: client.submit({"seats": "a1"}, wait="completed").committed)
        until(lambda: not client.admin.transactions(state="open"), "the ledger has the end of the transaction")
        server.db.delete(*server.db.keys("raftcoord:*"))
        stop()
        stack.callback(serve_in_thread(lambda: Seats("seats", server.url), "seats", cluster.config))
        until(lambda: client.admin.participants()[0].refused)
        client.admin.replace_participant("seats", "ann")
        until(lambda: client.submit({"seats": "a2"}, wait="completed").committed)
    assert (server.has_data(), sold(server)) == (True, ["a1", "a2"])


def test_one_of_two_clicks_buys_the_last_item(start: Start) -> None:
    """Without a lock, this schedule gives the item to the first click, and the order's mark to the second."""
    server = start(DURABLE)
    server.db.set("tea", 1)
    locks = ["order:4711"]
    first_has_read_mark = threading.Event()

    class Stock(RedisParticipant):
        def reserve(self, redis: Any, click: str) -> None:
            if int(redis.get("tea")) < 1:
                until(lambda: server.db.exists("mark"))
                raise VoteNo("sold out")
            redis.decr("tea")

        def confirm(self, redis: Any, click: str) -> None:
            redis.incr("sold")

        def cancel(self, redis: Any, click: str) -> None:
            redis.incr("tea")

    class Orders(RedisParticipant):
        concurrency = 2

        def reserve(self, redis: Any, click: str) -> None:
            if click == "first":
                until(lambda: server.db.exists("mark") or len(client.admin.held_locks().rows) == 2)
            is_marked = redis.exists("mark")
            if click == "first":
                first_has_read_mark.set()
            if is_marked:
                raise VoteNo("already paid")
            redis.set("mark", click)

        def confirm(self, redis: Any, click: str) -> None:
            pass

        def cancel(self, redis: Any, click: str) -> None:
            until(first_has_read_mark.is_set)
            redis.delete("mark")

    def buy(click: str) -> bool:
        return client.submit({"stock": click, "orders": click}, locks=locks, timeout=120, wait="completed").committed

    with testing.cluster() as cluster, cluster.client() as client, ThreadPoolExecutor(1) as pool:
        cluster.serve(lambda: Stock("stock", server.url), "stock")
        cluster.serve(lambda: Orders("orders", server.url), "orders")
        first = pool.submit(buy, "first")
        until(lambda: server.db.get("tea") == b"0")
        assert not buy("second")
        assert first.result()
    assert server.db.mget("tea", "sold") == [b"0", b"1"]
