"""The ``redis`` argument watches reads, and applies all writes or none."""

import random
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import permutations
from typing import Any

import pytest
import redis

from raftcoord import AbortCause, LocalProtocolError, TxId, Vote, VoteKind
from raftcoord.participants.interface import ParticipantFailed, Prepare
from raftcoord.participants.redis import VoteNo
from raftcoord.participants.redis.commands import ARGUMENTS_MAX, READS, WRITES
from tests.participants.redis.support import Scripted, Server, configured
from tests.support.paths import ROOT
from tests.support.until import until

KEYS = ("a", "b", "c")
CHOICES = {
    "k": KEYS,
    "f": ("", "-", "x"),
    "v": (1, "text", b"\xff\0", 2**63 - 1, 1.5, "0" * 5_000, "0" * 9_000),
    "n": (1, -1, 0, 2, 2**63 - 1, "1.5"),
    "s": (1, 2, "inf", "-inf", "nan"),
    "t": (0, -1, 10**7, 10**13, 2**63 - 1),
    "c": ("NX", "XX", "GT", "LT"),
}
TEMPLATES = [
    "DEL k k",
    "UNLINK k",
    "EXPIRE k t",
    "EXPIRE k 0 c",
    "EXPIREAT k t",
    "PEXPIRE k t",
    "PEXPIREAT k t",
    "PERSIST k",
    "SET k v",
    "SET k v KEEPTTL",
    "SET k v EXAT t",
    "SETEX k t v",
    "PSETEX k t v",
    "APPEND k v",
    "APPEND k",
    "INCRBY k n",
    "DECRBY k n",
    "INCRBYFLOAT k s",
    "MSET k v k v",
    "HSET k f v f v",
    "HSETNX k f v",
    "HINCRBY k f n",
    "HINCRBYFLOAT k f s",
    "HDEL k f f",
    "SADD k f f",
    "SADD k",
    "SREM k f f",
    "ZADD k s f",
    "ZADD k c s f",
    "ZINCRBY k n f",
    "ZREM k f f",
    "ZREMRANGEBYRANK k n n",
    "ZREMRANGEBYSCORE k s s",
    "LPUSH k f",
    "RPUSH k f f",
    "LINSERT k BEFORE f f",
    "LREM k n f",
    "LTRIM k n n",
    "XADD k * f v",
    "XADD k MAXLEN n * f v",
    "XADD k MINID ~ n LIMIT n * f v",
    "XADD k * f",
]
READERS = {b"string": "GET", b"hash": "HGETALL", b"set": "SMEMBERS", b"none": "EXISTS"}


def contents(db: Any) -> dict[str, object]:
    def value(key: str) -> object:
        if (kind := db.type(key)) in READERS:
            return db.execute_command(READERS[kind], key)
        if kind == b"stream":
            return [fields for _, fields in db.xrange(key)]
        return db.lrange(key, 0, -1) if kind == b"list" else db.zrange(key, 0, -1, withscores=True)

    return {key: (value(key), db.ttl(key) > 0) for key in KEYS}


@pytest.mark.parametrize("rounds", [300, pytest.param(10_000, marks=pytest.mark.nightly)])
def test_generated_writes_match_plain_redis_or_change_nothing(rounds: int, server: Server, scripted: Scripted) -> None:
    assert {each.split()[0] for each in TEMPLATES} == WRITES.keys()
    rng, applied, before = random.Random(71), 0, contents(server.db)
    with closing(redis.Redis("127.0.0.1", server.port, db=1)) as plain:
        for _ in range(rounds):
            at = rng.randrange(len(TEMPLATES))  # neighbours have the same type
            templates = rng.choices(TEMPLATES[at : at + 4] * 6 + TEMPLATES[:8], k=rng.randint(1, 4))
            writes = [[rng.choice(CHOICES.get(word, [word])) for word in each.split()] for each in templates]
            plain.flushdb()
            for key in KEYS:
                server.db.copy(key, key, "1")
            try:
                expected = [plain.execute_command(*each) for each in writes] and contents(plain)
            except redis.ResponseError:
                expected = None
            vote = scripted.vote(lambda db, writes=writes: [db.execute_command(*each) for each in writes])
            if vote.kind is VoteKind.YES:
                applied, before = applied + 1, expected
            else:
                assert expected is None or "delete it first" in vote.reason, (writes, vote)
            assert contents(server.db) == before, writes
    assert rounds / 5 < applied == len(scripted.prepared()) < rounds
    server.kill()
    server.start()
    assert contents(server.db) == before
    assert not server.db.keys("*scratch*")


def test_rejected_confirm_leaves_branch_prepared(server: Server, scripted: Scripted) -> None:
    scripted.prepare(txid := TxId.new(), None)
    server.db.hset("stock", "tea", "many")
    scripted.function = lambda db: (db.incr("sold"), db.hincrby("stock", "tea"))
    with pytest.raises(ParticipantFailed, match="Redis rejected HINCRBY 'stock'"):
        scripted.commit(txid)
    server.db.hset("stock", "tea", 1)
    scripted.commit(txid)
    assert (server.db.get("sold"), server.db.hget("stock", "tea")) == (b"1", b"2")


def test_command_count_is_independent_of_collection_size(server: Server, scripted: Scripted) -> None:
    def calls(size: int) -> dict[str, int]:
        server.db.hset("stock", mapping=dict.fromkeys(range(size), 1))
        server.db.config_resetstat()
        assert scripted.vote(lambda db: db.hincrby("stock", 7)) == Vote.yes()
        return {name.partition("_")[2]: each["calls"] for name, each in server.db.info("commandstats").items()}

    calls(10)
    assert calls(100) == (large := calls(10_000))
    assert not {"dump", "copy", "hgetall", "hkeys", "hscan"} & large.keys()


def test_large_values_are_not_copied(server: Server, scripted: Scripted) -> None:
    server.db.pipeline().set("s", large := bytes(100_000)).hset("h", "f", large).execute()
    with redis.from_url(server.url) as watcher, watcher.monitor() as monitor:
        assert scripted.vote(lambda db: (db.expire("s", 60), db.append("s", "x"), db.hset("h", "f", 1))) == Vote.yes()
        assert "not an integer" in scripted.vote(lambda db: db.incr("s")).reason
        server.db.echo("end")
        assert max(map(len, iter(lambda: monitor.next_command()["command"], "ECHO end"))) < len(large)


@pytest.mark.parametrize("length", [5_119, 5_120, 8_192, 8_193])
def test_long_number_is_incremented_if_redis_accepts_it(length: int, server: Server, scripted: Scripted) -> None:
    number = "1.".ljust(length, "0")
    server.db.pipeline().mset({"a": number, "b": number}).hset("h", mapping={"a": number, "b": number}).execute()
    for increment in lambda db, name: db.incrbyfloat(name), lambda db, name: db.hincrbyfloat("h", name):
        (plain,) = increment(server.db.pipeline(), "a").execute(raise_on_error=False)
        vote = scripted.vote(lambda db, increment=increment: increment(db, "b"))
        assert vote == Vote.yes() if plain == 2 else str(plain) in vote.reason


def test_append_is_checked_against_length_limit(server: Server, scripted: Scripted) -> None:
    server.db.set("s", bytes((limit := 2**20) - 2))
    with configured(server, "proto-max-bulk-len", str(limit)):
        vote = scripted.vote(lambda db: (db.incr("n"), db.append("s", "x"), db.append("s", "yz")))
        assert "Redis rejected APPEND (...)" in vote.reason
        assert (server.db.get("n"), server.db.strlen("s")) == (None, limit - 2)
        assert scripted.vote(lambda db: (db.append("s", "x"), db.append("s", "y"))) == Vote.yes()
        assert scripted.vote(lambda db: (db.set("s", "x"), db.append("s", "yz"))) == Vote.yes()
    assert server.db.get("s") == b"xyz"


def test_confirm_adds_one_stream_entry_that_survives_restart(server: Server, scripted: Scripted) -> None:
    for number in range(3):
        scripted.prepare(txid := TxId.new(), None)
        scripted.function = partial(lambda n, db: db.xadd("sales", {"order": n}, maxlen=2, approximate=False), number)
        scripted.commit(txid)
        scripted.commit(txid)
    entries = server.db.xrange("sales")
    assert [fields for _, fields in entries] == [{b"order": b"1"}, {b"order": b"2"}]
    server.kill()
    server.start()
    assert server.db.xrange("sales") == entries


def test_xadd_is_rejected_when_stream_has_no_ids_left(server: Server, scripted: Scripted) -> None:
    server.db.xgroup_create("sales", "readers", mkstream=True)  # its last id is 0-0, which no entry can have
    assert scripted.vote(lambda db: db.xadd("sales", {"n": 1})) == Vote.yes()
    server.db.execute_command("XSETID", "sales", f"{2**64 - 1}-{2**64 - 2}")
    assert "Redis rejected XADD" in scripted.vote(lambda db: [db.xadd("sales", {"n": n}) for n in (2, 3)]).reason
    assert server.db.xlen("sales") == 1
    assert scripted.vote(lambda db: db.xadd("sales", {"n": 2})) == Vote.yes()


@pytest.mark.parametrize("create", ["SET k 1", "SADD k 1", "XADD k * a 1", "VADD k VALUES 1 1 a"])
def test_first_typed_write_must_match_type_of_key(create: str, server: Server, scripted: Scripted) -> None:
    if create.startswith("VADD") and "vectorset" not in str(server.db.module_list()):
        create = "RPUSH k 1"  # this server has no type that comes from a module
    for first, second in permutations(["XADD k * a 1", "SADD k 1"]):
        server.db.delete("k", "n")
        server.db.execute_command(*create.split())
        writes = ["INCRBY n 1", "PERSIST k", first, "DEL k", second]
        vote = scripted.vote(lambda db, writes=writes: [db.execute_command(*each.split()) for each in writes])
        assert vote == Vote.yes() if first == create else "WRONGTYPE" in vote.reason
        assert server.db.exists("n") == (first == create)


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda db: db.decr("n") < 0, "DECRBY has no result"),
        (lambda db: not db.sadd("s", 1), "SADD has no result"),
        (lambda db: f"order:{db.incr('n')}", "INCRBY has no result"),
        (lambda db: db.set("m", db.incr("n")), "INCRBY has no result"),
        (lambda db: db.mget("x", b"first"), "already written"),
        (lambda db: (db.hset("h", 1, 2), db.hget("h", "1")), "already written"),
        (lambda db: (db.hset("h", 1, 2), db.hmget("h", "0", "1")), "already written"),
        (lambda db: (db.hset("h", 1, 2), db.hlen("h")), "already written"),
        (lambda db: (db.delete("h"), db.hget("h", 1)), "already written"),
        (lambda db: (db.zadd("z", {"a": 1, "b": 2}, nx=True), db.zscore("z", "a")), "already written"),
        (lambda db: db.set("k", 1, ex=5, nx=True), "only expiry options"),
        (lambda db: db.set("k", 1, keepttl=True, xx=True), "only expiry options"),
        (lambda db: db.zadd("z", {"a": 1}, incr=True), "use zincrby"),
        (lambda db: db.zincrby("z", float("inf"), "a"), "finite amount"),
        (lambda db: db.xadd("x", {"a": "*"}, id="5-1", maxlen=9), "lets Redis choose the id"),
        (lambda db: db.xadd("x", {"a": 1}, id="5-*"), "lets Redis choose the id"),
        (lambda db: db.xadd("x", {"a": 1}, nomkstream=True), "call exists"),
        (lambda db: db.setnx("k", 1) is False, "use exists and set"),
        (lambda db: db.lpop("l"), "use lindex and ltrim"),
        (lambda db: db.keys(), "KEYS is not supported"),
        (lambda db: db.pipeline(), "already atomic"),
        (lambda db: db.sadd("s", *range(ARGUMENTS_MAX)), "split the call"),
    ],
)
def test_misuse_fails_without_effect(
    misuse: Callable[[Any], Any], message: str, server: Server, scripted: Scripted
) -> None:
    vote = scripted.vote(lambda db: (db.set("first", 1), misuse(db)))
    assert message in vote.reason
    assert server.db.keys() == [b"raftcoord:stock:state"]


def test_largest_write_is_applied(server: Server, scripted: Scripted) -> None:
    assert scripted.vote(lambda db: db.sadd("s", *range(ARGUMENTS_MAX - 1))) == Vote.yes()
    assert server.db.scard("s") == ARGUMENTS_MAX - 1


def test_commands_are_refused_after_function_returns(scripted: Scripted) -> None:
    kept: list[Any] = []
    scripted.vote(kept.append)
    with pytest.raises(LocalProtocolError, match="has returned"):
        kept[0].set("k", 1)


@pytest.mark.parametrize("options", ["", "?decode_responses=True&protocol=2", "?protocol=3"])
def test_reads_match_redis_py(options: str, server: Server) -> None:
    def read(db: Any) -> list[Any]:
        return [db.hgetall("h"), db.smembers("s"), db.zrange("z", 0, -1, withscores=True), [*db.hscan_iter("h")]]

    server.db.pipeline().hset("h", "é", 1).sadd("s", "m").zadd("z", {"m": 1.5}).execute()
    found: list[Any] = []
    with closing(Scripted("stock", server.url + options)) as participant, redis.from_url(server.url + options) as plain:
        assert participant.vote(lambda db: found.extend(read(db))) == Vote.yes()
        assert found == read(plain)


def test_writing_one_hash_field_keeps_other_fields_readable(scripted: Scripted) -> None:
    vote = scripted.vote(lambda db: [(db.hget("h", item), db.hincrby("h", item, 2)) for item in (1, 2)])
    assert vote == Vote.yes()


def test_function_is_retried_after_concurrent_write(server: Server, scripted: Scripted) -> None:
    def add_100(db: Any) -> None:
        if (found := int(db.get("n") or 0)) < 30:
            server.db.incr("n")
        db.set("n", found + 100)

    assert scripted.vote(add_100) == Vote.yes()
    assert server.db.get("n") == b"130"


@pytest.mark.parametrize("changed", KEYS)
@pytest.mark.parametrize("command", ["mget", "exists", "sdiff", "sinter", "sunion"])
def test_function_is_retried_if_any_key_of_a_read_changes(
    command: str, changed: str, server: Server, scripted: Scripted
) -> None:
    """Otherwise a cart whose items are read together could take one that another order has just sold."""
    runs: list[Any] = []

    def reserve(db: Any) -> None:
        runs.append(getattr(db, command)(*KEYS))
        if len(runs) == 1:
            server.db.sadd(changed, "sold")
        db.set("runs", len(runs))

    assert scripted.vote(reserve) == Vote.yes()
    assert server.db.get("runs") == b"2"


def test_function_is_retried_if_it_votes_no_on_inconsistent_reads(server: Server, scripted: Scripted) -> None:
    def compare(db: Any) -> None:
        if (first := db.get("a")) is None:
            server.db.mset({"a": 1, "b": 1})
        if first != db.get("b"):
            raise VoteNo("the totals differ")

    assert scripted.vote(compare) == Vote.yes()


def test_endless_conflict_yields_to_others_and_ends_at_deadline(server: Server) -> None:
    class Contended(Scripted):
        def reserve(self, db: Any, key: str) -> None:
            db.get(key)
            server.db.incr("hot")

    now_ms = int(time.time() * 1000)
    hot, cold = Prepare(TxId.new(), "hot", now_ms + 1_000), Prepare(TxId.new(), "cold", now_ms + 60_000)
    with closing(Contended("stock", server.url)) as participant:
        participant._start_threads(lambda: None)
        replies = list(participant.run([hot, cold]))
        until(lambda: replies.extend(participant.run([])) or len(replies) == 2)
        assert replies[0] == (cold, Vote.yes())
        assert replies[1][1].cause in (AbortCause.UNAVAILABLE, AbortCause.NO_ANSWER)
        assert participant.prepared() == {cold.txid}


@pytest.mark.parametrize("is_caught", [False, True])
def test_lost_connection_does_not_drop_watch(is_caught: bool, server: Server, scripted: Scripted) -> None:
    def add_100(db: Any) -> None:
        if not (found := int(db.get("n") or 0)):
            server.db.client_kill_filter(_type="normal")
            server.db.incr("n")
        if is_caught:
            with suppress(redis.RedisError):
                db.get("other")
        db.set("n", found + 100)

    assert scripted.vote(add_100) == Vote.yes()
    assert server.db.get("n") == b"101"


def test_reference_lists_every_command() -> None:
    page = (ROOT / "docs" / "guides" / "redis.md").read_text()
    assert [name for name in (*READS, *WRITES) if f"`{name.lower()}`" not in page] == ["DEL"]  # `delete` in redis-py
