"""One participant that serves several clusters: each finishes its own branches, and no other cluster is joined."""

import asyncio
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftcoord.config import Config
from raftcoord.core.participant import TABLE, Action, Ask, BranchState
from raftcoord.errors import ConfigError
from raftcoord.participants.conformance import ParticipantConformance
from raftcoord.participants.interface import AlreadyCommitted, Commit, NotPrepared, Participant, Prepare, WrongCluster
from raftcoord.participants.interface.clusters import (
    ClusterPart,
    SeveralClusters,
    split_by_cluster,
    warn_of_unserved_clusters,
)
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import State, TxId, Verdict, Vote, VoteKind
from tests.participants import seat_participant
from tests.participants.saga_steps import BoughtSeats
from tests.participants.sqlite.processes import line_of, process
from tests.participants.toy_participants import Toy
from tests.participants.worker.fake_node import FakeNode, listening
from tests.support.paths import ROOT
from tests.support.until import async_until

EAST, WEST, NORTH = (f"00000000000000{end}" for end in ("ea", "aa", "0a"))
STORED_DATA = ROOT / "tests" / "stored_data"


def seats_of(whole: Any) -> list[str]:
    """Return the sold seats."""
    return [
        seat
        for (seat,) in seat_participant.rows(
            whole._sessions._url, "SELECT seat FROM seats WHERE sold = 1 ORDER BY seat"
        )
    ]


def bank_in(directory: Path) -> SqliteParticipant:
    return SqliteParticipant(directory / "bank.db")


def second(whole: SeveralClusters) -> ClusterPart:
    """Return the part of a second cluster."""
    whole.join(NORTH)
    return ClusterPart(whole, "west", False, {})


def second_of_bank(directory: Path) -> ClusterPart:
    return second(bank_in(directory))


def second_of_seats(directory: Path) -> ClusterPart:
    return second(seat_participant.make(directory))


# -- the part of a second cluster has all obligations of a participant


@pytest.mark.slow("each obligation is tried with many payloads and restarts")
class TestSecondClusterOfBank(ParticipantConformance):
    importable = f"{__name__}:second_of_bank"

    def make(self, directory: Path) -> Participant:
        return second_of_bank(directory)

    def good_payload(self, number: int) -> Any:
        return [{"op": "set", "key": f"account{number}", "amount": number}]

    def bad_payload(self) -> Any:
        return [{"op": "add", "key": "account1", "amount": 0.1}]

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, ClusterPart)
        assert isinstance(participant._whole, SqliteParticipant)
        return participant._whole.balances()


@pytest.mark.slow("each obligation is tried with many payloads and restarts")
class TestSecondClusterOfSeats(ParticipantConformance):
    importable = f"{__name__}:second_of_seats"

    def make(self, directory: Path) -> Participant:
        return second_of_seats(directory)

    def good_payload(self, number: int) -> Any:
        return {"seat": f"A{number}", "guest": "alice"}

    def bad_payload(self) -> Any:
        return {"seat": 1}

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, ClusterPart)
        return seats_of(participant._whole)


# -- two clusters at once

Kind = tuple[Callable[[Path], SeveralClusters], Callable[[str], Any]]
"""Makes a participant in a directory, and a payload that creates something with this name."""


@pytest.fixture(params=["bank", "sqlite", "postgresql", "mariadb"])
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Kind:
    """The participant with accounts, or one with seats in each kind of database."""
    if request.param == "bank":
        return bank_in, lambda name: [{"op": "set", "key": name, "amount": 1}]
    if request.param != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(request.param).url("{}"))
    return seat_participant.make, lambda name: {"seat": name, "guest": "alice"}


def joined(whole: SeveralClusters, **clusters: str) -> list[Participant]:
    """Return the parts of the clusters, by name, after each has joined."""
    parts = split_by_cluster(whole, list(clusters))
    for part, cluster in zip(parts, clusters.values(), strict=True):
        part.cluster()
        part.join(cluster)
    return parts


def test_same_txid_in_two_clusters_is_two_branches(kind: Kind, tmp_path: Path) -> None:
    make, payload = kind
    east, west = joined(whole := make(tmp_path), east=EAST, west=WEST)
    txid = TxId.new()
    assert east.prepare(txid, payload("a")).kind is VoteKind.YES
    assert west.prepared() == ()
    with pytest.raises(NotPrepared):
        west.commit(txid)
    assert west.prepare(txid, payload("b")).kind is VoteKind.YES
    whole.close()

    west, east = joined(whole := make(tmp_path), west=WEST, east=EAST)  # the order of the files does not matter
    assert (tuple(east.prepared()), tuple(west.prepared())) == ((txid,), (txid,))
    west.abort(txid)
    assert (tuple(east.prepared()), tuple(west.prepared())) == ((txid,), ())
    east.commit(txid)
    west.abort(txid)
    east.commit(txid)
    assert (whole.balances() if isinstance(whole, SqliteParticipant) else seats_of(whole)) in ({"a": 1}, ["a"])
    assert east.identity() == west.identity() == whole.identity()
    whole.close()


def test_second_cluster_uses_derived_idempotency_key(tmp_path: Path) -> None:
    """The keys of the first cluster are the txids, also after a second one was added."""
    txid = TxId.new()
    (alone,) = joined(whole := BoughtSeats(tmp_path), east=EAST)
    assert alone.prepare(txid, {"seat": "1A"}).kind is VoteKind.YES
    east, west = joined(whole, east=EAST, west=WEST)
    assert west.prepare(txid, {"seat": "2B"}).kind is VoteKind.YES
    assert whole.service.seats() == ["1A", "2B"]
    east.abort(txid)
    assert whole.service.seats() == ["2B"]
    west.abort(txid)
    assert whole.service.seats() == []
    assert (str(txid),) in whole.service.call("SELECT key FROM sold")
    whole.close()


def test_known_cluster_name_with_new_id_is_refused(kind: Kind, tmp_path: Path) -> None:
    make, _ = kind
    joined(whole := make(tmp_path), east=EAST, west=WEST)
    whole.close()
    whole = make(tmp_path)
    for name in ("east", "west"):
        (part,) = (part for part in split_by_cluster(whole, ["east", "west"]) if getattr(part, "_name", "") == name)
        assert part.cluster() == {"east": EAST, "west": WEST}[name]
        with pytest.raises(WrongCluster, match=f"'{name}' now refers to {NORTH}: .* a copy.* give it a new name"):
            part.join(NORTH)
    whole.close()


def test_single_cluster_state_can_add_clusters(kind: Kind, tmp_path: Path) -> None:
    """The original cluster must be listed first, so that a wrong address is detected even on the first start."""
    make, payload = kind
    whole, txid = make(tmp_path), TxId.new()
    (alone,) = joined(whole, east=EAST)
    assert alone is whole
    assert whole.prepare(txid, payload("a")).kind is VoteKind.YES
    with pytest.raises(WrongCluster):
        joined(whole, north=NORTH)  # one file, and another cluster
    with pytest.raises(WrongCluster, match="list that cluster's file first"):
        joined(whole, north=NORTH, east=EAST)
    assert not whole.cluster_named("north")
    east, west = joined(whole, east=EAST, west=WEST)
    assert (tuple(east.prepared()), tuple(west.prepared())) == ((txid,), ())
    east.commit(txid)
    assert west.prepare(txid, payload("b")).kind is VoteKind.YES
    whole.close()

    whole = make(tmp_path)  # the first cluster is given up
    (west,) = joined(whole, west=WEST)
    assert tuple(west.prepared()) == (txid,)
    west.commit(txid)
    whole.close()


@pytest.mark.parametrize("step", ["name_cluster", "join"])
def test_crash_during_join_locks_out_no_cluster(
    kind: Kind, step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(*_: object) -> None:
        raise KeyboardInterrupt

    make, payload = kind
    _, west = split_by_cluster(whole := make(tmp_path), ["east", "west"])
    monkeypatch.setattr(whole, step, crash)
    with pytest.raises(KeyboardInterrupt):
        west.join(WEST)
    whole.close()
    east, west = joined(whole := make(tmp_path), east=EAST, west=WEST)
    for part, name in ((east, "a"), (west, "b")):
        txid = TxId.new()
        assert part.prepare(txid, payload(name)).kind is VoteKind.YES
        assert tuple(part.prepared()) == (txid,)
    whole.close()


@pytest.mark.parametrize("seed", range(3))
def test_clusters_do_not_affect_each_others_replies(kind: Kind, seed: int, tmp_path: Path) -> None:
    """Both clusters use the same txids, in any order, with restarts in between."""
    make, payload = kind
    rng, clusters = random.Random(seed), {"east": EAST, "west": WEST}
    txids = [TxId.new() for _ in range(5)]
    names = {(cluster, txid): f"{cluster[0]}{number}" for cluster in clusters for number, txid in enumerate(txids)}
    states = dict.fromkeys(names, BranchState.UNKNOWN)
    parts = dict(zip(clusters, joined(whole := make(tmp_path), **clusters), strict=True))
    for _ in range(100):
        if rng.random() < 0.1:
            whole.close()
            order = rng.sample(sorted(clusters), 2)
            files = {cluster: clusters[cluster] for cluster in order}
            parts = dict(zip(order, joined(whole := make(tmp_path), **files), strict=True))
        branch, ask = rng.choice([*states]), rng.choice([*Ask])
        (cluster, txid), (action, after) = branch, TABLE[states[branch], ask]
        if ask is Ask.PREPARE:
            vote = parts[cluster].prepare(txid, payload(names[branch]))
            assert vote.kind is (VoteKind.NO if action is Action.REFUSE else VoteKind.YES)
        elif action in (Action.NOT_PREPARED, Action.ALREADY_COMMITTED):
            with pytest.raises(NotPrepared if action is Action.NOT_PREPARED else AlreadyCommitted):
                getattr(parts[cluster], ask.value)(txid)
        else:
            getattr(parts[cluster], ask.value)(txid)
        states[branch] = after
        prepared = {(cluster, txid) for cluster, part in parts.items() for txid in part.prepared()}
        assert prepared == {branch for branch, state in states.items() if state is BranchState.PREPARED}
    committed = sorted(names[branch] for branch, state in states.items() if state is BranchState.COMMITTED)
    assert committed == (sorted(whole.balances()) if isinstance(whole, SqliteParticipant) else seats_of(whole))
    whole.close()


def test_pruned_branches_stay_refused_in_all_clusters(tmp_path: Path) -> None:
    now_ms = TxId.new().ms
    bank = SqliteParticipant(tmp_path / "bank.db", wall_ms=lambda: now_ms, retention_ms=1_000)
    east, west = joined(bank, east=EAST, west=WEST)
    txid, payload = TxId.new(), [{"op": "set", "key": "alice", "amount": 1}]
    for part in (east, west):
        assert part.prepare(txid, payload).kind is VoteKind.YES
        part.commit(txid)
    now_ms += 5_000
    east.run([])
    assert bank._file.query("SELECT count(*) FROM finished") == [(0,)]
    for part in (east, west):
        assert "is older than what this participant remembers" in part.prepare(txid, payload).reason
    bank.close()


def test_prepare_waits_for_lock_across_clusters(tmp_path: Path) -> None:
    bank = bank_in(tmp_path)
    bank.open_account("alice", 100)
    east, west = joined(bank, east=EAST, west=WEST)
    payload, until_ms = [{"op": "add", "key": "alice", "amount": -60, "min": 0}], TxId.new().ms + 60_000
    first, last = Prepare(TxId.new(), payload, until_ms), Prepare(TxId.new(), payload, until_ms)
    assert east.run([first]) == [(first, Vote.yes())]
    assert west.run([last]) == []
    assert west.due_ms() is not None
    done = Commit(first.txid)
    assert east.run([done]) == [(done, None)]
    ((request, reply),) = west.run([])
    assert request is last
    assert isinstance(reply, Vote)
    assert reply.reason == "account 'alice' has a balance of 40; adding -60 would leave -20, but the minimum is 0"
    assert bank.balances() == {"alice": 40}
    bank.close()


def test_bank_reports_outcomes_of_every_cluster(tmp_path: Path) -> None:
    bank = bank_in(tmp_path)
    for part in joined(bank, east=EAST, west=WEST):
        committed, aborted = TxId.new(), TxId.new()
        assert bank.finished(committed) is None
        part.prepare(committed, [{"op": "set", "key": "alice", "amount": 1}])
        part.commit(committed)
        part.abort(aborted)
        assert (bank.finished(committed), bank.finished(aborted)) == (Verdict.COMMIT, Verdict.ABORT)
    bank.close()


def test_cluster_stops_after_failure_has_closed_bank(tmp_path: Path) -> None:
    """An error in the stop would hide the failure."""
    bank = bank_in(tmp_path)
    parts = joined(bank, east=EAST, west=WEST)
    bank.close()
    assert [part._stop_threads() for part in parts] == [(), ()]


def test_lock_conflict_names_other_cluster(tmp_path: Path) -> None:
    bank = bank_in(tmp_path)
    east, west = joined(bank, east=EAST, west=WEST)
    txid, payload = TxId.new(), [{"op": "set", "key": "alice", "amount": 1}]
    assert west.prepare(txid, payload).kind is VoteKind.YES
    locked = f"account 'alice' is locked by transaction {txid}"
    assert east.prepare(TxId.new(), payload).reason == f"{locked} of cluster 'west': try again later"
    assert west.prepare(TxId.new(), payload).reason == f"{locked}: try again later"
    bank.close()


def test_unserved_cluster_branches_are_reported(kind: Kind, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make, payload = kind
    whole, long = make(tmp_path), "north" * 6
    caplog.clear()  # the start warns that the tests' servers do not sync their commits
    (alone,) = joined(whole, east=EAST)
    assert alone.prepare(TxId.new(), payload("a")).kind is VoteKind.YES
    warn_of_unserved_clusters(whole, "till", ["east"])
    _, west, north = joined(whole, **{"east": EAST, "west": WEST, long: NORTH})
    assert west.prepare(TxId.new(), payload("b")).kind is VoteKind.YES
    assert north.prepare(TxId.new(), payload("c")).kind is VoteKind.YES
    warn_of_unserved_clusters(whole, "till", ["west", "east", long])
    assert not caplog.records
    warn_of_unserved_clusters(whole, "till", ["west", long])
    warn_of_unserved_clusters(whole, "till", ["east", "west"])
    first, second = (record.message for record in caplog.records)
    assert first.startswith(
        "participant till is not configured for cluster 'east', but still has prepared branches from that cluster (1)"
    )
    assert long in second or NORTH in second  # a database may not store long names
    whole.close()


def test_single_cluster_participant_refuses_several_clusters(tmp_path: Path) -> None:
    toy = Toy(tmp_path)
    assert split_by_cluster(toy, ["east"]) == [toy]
    with pytest.raises(ConfigError, match=r"Toy supports only one cluster\. Start one process for each cluster"):
        split_by_cluster(toy, ["east", "west"])


@pytest.mark.parametrize("commit", ["c6556bf5", "2ead508", "4e3fdea"])
def test_legacy_file_can_serve_several_clusters(commit: str, tmp_path: Path) -> None:
    archive = STORED_DATA / f"data-of-{commit}.tar.gz"
    subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
    bank = SqliteParticipant(tmp_path / "bank-a.db")
    shop, west = joined(bank, shop=bank.cluster(), west=WEST)
    txid = TxId.new()
    for part, amount in ((shop, -1), (west, -2)):
        assert part.prepare(txid, [{"op": "add", "key": "alice", "amount": amount}]).kind is VoteKind.YES
        part.commit(txid)
    assert bank.balances() == {"alice": 87}
    bank.close()


# -- the process


def file_of(directory: Path, node: FakeNode) -> Path:
    path = directory / f"{node.cluster_name}.yaml"
    path.write_text(
        f"cluster: {node.cluster_name}\ndata_dir: data\n"
        f"nodes:\n  - {{name: n1, peer: 127.0.0.1:1, client: 127.0.0.1:{node.port}}}\n"
    )
    return path


def test_only_one_thread_selects_clusters(tmp_path: Path) -> None:
    """A selection in the event loop would move the requests of a running batch to the other cluster."""
    east, west = FakeNode(cluster=EAST, cluster_name="east"), FakeNode(cluster=WEST, cluster_name="west")
    threads: set[threading.Thread] = set()

    class WatchedBank(SqliteParticipant):
        def _select_cluster(self, name: str) -> None:
            threads.add(threading.current_thread())
            super()._select_cluster(name)

    async def test() -> None:
        async with listening(east, west):
            configs = [Config.load(file_of(tmp_path, node)) for node in (east, west)]
            stop = serve_in_thread(WatchedBank(tmp_path / "bank.db"), "bank-a", configs)
            try:
                for node in (east, west):
                    txid = TxId.new()
                    assert await node.prepare(txid, [{"op": "set", "key": "alice", "amount": 1}]) == [1, ""]
                    assert await node.ask("commit", txid) is True
            finally:
                await asyncio.to_thread(stop)

    asyncio.run(test())
    assert len(threads) == 1, threads


def test_clusters_recover_independently_after_kill_9(tmp_path: Path) -> None:
    east, west = FakeNode(cluster=EAST, cluster_name="east"), FakeNode(cluster=WEST, cluster_name="west")
    t = TxId.new()

    async def test() -> None:
        async with listening(east, west):
            files = [file_of(tmp_path, node) for node in (east, west)]
            more = ("--config", str(files[1]))
            with process(files[0], tmp_path / "bank.db", *more, "--open", "alice=100") as running:
                ready = {await line_of(running) for _ in range(2)}
                assert ready == {
                    b"raftcoord participant bank-a of cluster %s ready\n" % name for name in (b"east", b"west")
                }
                assert await east.prepare(t, [{"op": "add", "key": "alice", "amount": -10}]) == [1, ""]
                assert await west.prepare(t, [{"op": "set", "key": "bob", "amount": 1}]) == [1, ""]
                running.kill()
                await asyncio.to_thread(running.wait, 60)
            await west.stop()
            east.outcome = lambda method, txid: State.COMMITTED
            west.outcome = lambda method, txid: State.ABORTED
            with process(files[0], tmp_path / "bank.db", *more) as running:
                assert await line_of(running) == b"raftcoord participant bank-a of cluster east ready\n"
                await async_until(lambda: east.asked == [("status", t)])
                assert await east.ask("commit", t) is True
                assert west.asked == []
                await west.start()
                assert await line_of(running) == b"raftcoord participant bank-a of cluster west ready\n"
                await async_until(lambda: west.asked == [("status", t)])
                assert await west.ask("abort", t) is True
                assert east.asked == [("status", t)]
                running.send_signal(signal.SIGINT)
                assert await asyncio.to_thread(running.wait, 60) == 0

    asyncio.run(test())
    bank = SqliteParticipant(tmp_path / "bank.db")
    assert bank.balances() == {"alice": 90}
    assert not bank._prepared
    bank.close()


def test_wrong_address_affects_only_its_cluster(tmp_path: Path) -> None:
    east, west = FakeNode(cluster=EAST, cluster_name="east"), FakeNode(cluster=WEST, cluster_name="west")

    async def test() -> None:
        async with listening(east, west):
            files = [file_of(tmp_path, node) for node in (east, west)]
            bank = bank_in(tmp_path)
            joined(bank, east=EAST, west=NORTH)
            bank.close()
            with process(files[0], tmp_path / "bank.db", "--config", str(files[1])) as running:
                assert await line_of(running) == b"raftcoord participant bank-a of cluster east ready\n"
                assert await east.prepare(TxId.new(), [{"op": "set", "key": "alice", "amount": 1}]) == [1, ""]
                assert running.stderr is not None
                while b"refused the connection" not in (line := await asyncio.to_thread(running.stderr.readline)):
                    assert line
                assert b"participant west/bank-a refused the connection to node n1" in line
                assert f"belongs to cluster {NORTH}, but 'west' now refers to {WEST}".encode() in line
                assert west.hellos[0]["cluster"] == NORTH

    asyncio.run(test())


def test_process_warns_about_removed_cluster_branches(tmp_path: Path) -> None:
    bank = bank_in(tmp_path)
    _, west = joined(bank, east=EAST, west=WEST)
    assert west.prepare(TxId.new(), [{"op": "set", "key": "alice", "amount": 1}]).kind is VoteKind.YES
    bank.close()

    async def test() -> None:
        async with listening(east := FakeNode(cluster=EAST, cluster_name="east")):
            with process(file_of(tmp_path, east), tmp_path / "bank.db") as running:
                assert running.stderr is not None
                while b"is not configured for cluster 'west'" not in (
                    line := await asyncio.to_thread(running.stderr.readline)
                ):
                    assert line

    asyncio.run(test())


def test_new_cluster_waits_until_known_cluster_joins(tmp_path: Path) -> None:
    east, west = FakeNode(cluster=EAST, cluster_name="east"), FakeNode(cluster=WEST, cluster_name="west")
    bank = bank_in(tmp_path)
    bank.join(EAST)
    bank.close()

    async def test() -> None:
        async with listening(east, west):
            files = [file_of(tmp_path, node) for node in (west, east)]
            await east.stop()
            with process(files[0], tmp_path / "bank.db", "--config", str(files[1])) as running:
                await async_until(lambda: len(west.hellos) >= 2)
                assert {hello["cluster"] for hello in west.hellos} == {EAST}
                await east.start()
                assert await line_of(running) == b"raftcoord participant bank-a of cluster east ready\n"
                assert await line_of(running) == b"raftcoord participant bank-a of cluster west ready\n"
                assert west.hellos[-1]["cluster"] == WEST  # a node ignores a participant that names another cluster
                assert await west.prepare(TxId.new(), [{"op": "set", "key": "alice", "amount": 1}]) == [1, ""]

    asyncio.run(test())


def test_http_service_refuses_several_clusters(tmp_path: Path) -> None:
    files = []
    for number, name in enumerate(("east", "west")):
        node = FakeNode(cluster_name=name)
        node.port = 9 + number
        files += ["-c", str(file_of(tmp_path, node))]
    command = [sys.executable, "-c", "from raftcoord_cli.main import main; main()", "participant", "http", "shop"]
    done = subprocess.run(
        [*command, "--url", "http://127.0.0.1:9/tcc", *files], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "such as http://127.0.0.1:9/tcc/east and http://127.0.0.1:9/tcc/west" in done.stderr
