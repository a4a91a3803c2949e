"""The ledger applies any decodable command, with the same result regardless of flushes and evictions."""

import tempfile
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from raftcoord.consensus.group import load_ledger
from raftcoord.core.commands import decode_entry_header, encode_command, encode_entry
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.commits import Commits, RecordCommit
from raftcoord.core.tables.damages import LOSS_CODE, Acknowledge, ChooseOutcome, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete, Decide, Decisions
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.key_times import BindKey, EndKeyGap, ExpireKeys, KeyTimes, RebindKeys
from raftcoord.core.tables.participants import Bind
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.sagas import BeginStep, Sagas
from raftcoord.core.tables.table import Changes, Command
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.errors import Halt
from raftcoord.types import TxId, Verdict
from tests.judges.fuzz.shapes import DIGESTS, TXIDS, commands, packed, txids
from tests.storage.sample_data import opened, write
from tests.support.effort import examples
from tests.support.memory_store import Shelf

TERM = 3
KEPT = 2
"""How many decisions stay in memory after an eviction. It is small, so that most lookups read the disk."""


def _through_the_codec(command: Command) -> list[Command]:
    """Return the command as a node would decode it, or nothing if the node would halt."""
    try:
        return list(decode_entry_header(encode_entry(1, 1, 1, [encode_command(command)])).commands())
    except Halt:
        return []


verdicts = st.sampled_from(Verdict)
branches = st.lists(st.sampled_from("abc"), max_size=3).map(tuple)
decides = st.builds(Decide, txids, verdicts, branches, st.just("why"), st.just(""), st.just(5))
with_results = decides.map(lambda decide: decide._replace(verdict=Verdict.COMMIT, results=packed({"a": 1})))
completes = st.builds(Complete, st.lists(st.tuples(txids, branches), max_size=3).map(tuple))
retires = st.builds(AdvanceHorizon, st.sampled_from([txid.ms + 1 for txid in TXIDS[:-1]]))
lowers = st.builds(
    LowerHorizon,
    st.sampled_from([txid.ms + 1 for txid in TXIDS[1:-1]]),
    st.sampled_from([txid.ms + 1 for txid in TXIDS[:-2]]),
    st.just("ops"),
    st.just(7),
)
damages = st.builds(Heuristic, txids, st.sampled_from("ab"), st.sampled_from(["by hand", f"{LOSS_CODE}it"]), st.just(5))
choices = st.builds(ChooseOutcome, txids, st.sampled_from("ab"), verdicts, st.just("ops"), st.just(6))
latest = st.builds(RecordCommit, st.sampled_from("ab"), st.sampled_from([0, 9]), txids)
begins = st.builds(BeginStep, txids, st.sampled_from("abc"), st.sampled_from([1, 2]))
digests, moments = st.sampled_from(DIGESTS), st.sampled_from([txid.ms for txid in TXIDS])
keys = st.one_of(
    st.builds(BindKey, digests, moments, st.booleans()),
    st.builds(RebindKeys, st.tuples(digests), st.tuples(moments), st.tuples(moments)),
    st.builds(ExpireKeys, st.tuples(digests), moments),
    st.builds(EndKeyGap, st.integers(0, 30)),
)
seen = st.builds(Acknowledge, txids, st.sampled_from("ab"), st.sampled_from(["ops", ""]), st.just(6))
pairs = st.lists(st.tuples(txids, branches), max_size=2).map(tuple)
closes = st.builds(Close, pairs, st.just("ops"), st.just("gone"), st.just(7))
settles = st.builds(Settle, pairs, st.sampled_from(["ops", "dev"]), st.sampled_from([0, 8]))
identities = st.sampled_from(["1a" * 16, "2b" * 16, ""])
binds = st.builds(Bind, st.sampled_from("ab"), identities, identities, st.just(""), st.just(9))
busy = st.one_of(
    decides,
    decides,
    decides,
    completes,
    completes,
    retires,
    lowers,
    damages,
    seen,
    closes,
    settles,
    binds,
    choices,
    latest,
    begins,
    keys,
    with_results,
    st.just(RaiseVersion(NEWEST)),
)
"""Commands that interact with each other, in realistic proportions."""

readable = (busy | busy | busy | commands).map(_through_the_codec)
entries = st.lists(readable, min_size=1, max_size=3).map(lambda read: list(chain.from_iterable(read)))
"""An entry batches the commands of many concurrent clients."""
steps = st.tuples(
    st.lists(decides.map(_through_the_codec), min_size=4, max_size=12),
    st.sampled_from(["shed", "restart", "take"]),
    st.lists(entries | entries | st.sampled_from(["take", "confirm", "shed", "restart"]), min_size=5, max_size=25),
).map(lambda parts: [*parts[0], parts[1], *parts[2]])
"""An entry for both ledgers, or a storage operation for only one of them."""


class Worn:
    """A ledger that is flushed, evicted and reloaded according to the generated steps."""

    def __init__(self) -> None:
        self.shelf = Shelf()
        self.ledger = self.shelf.ledger(KEPT)
        self.taken: list[Changes] = []
        self.stored_index = 0
        self.index = 0

    def do(self, step: str) -> None:
        if step == "take":
            self.taken.append(self.ledger.take_changes())
            self.shelf.store(self.taken[-1])
        elif step == "confirm":
            self._confirm()
        elif step == "shed":
            self.do("take")
            self._confirm()
            self.ledger[Decisions].keep_newest(KEPT, self.index)
        else:
            self.do("take")
            self.taken.clear()
            self.ledger = self.shelf.ledger(KEPT)

    def _confirm(self) -> None:
        for changes in self.taken:
            self.ledger.on_stored(changes)
        self.taken.clear()


def everything(ledger: Ledger) -> dict[str, Any]:
    """Return a ledger's observable state, ignoring the order of open decisions and damage records."""
    return {
        "decisions": [ledger.decision(txid) for txid in TXIDS],
        "states": [ledger.state(txid) for txid in TXIDS],
        "open": sorted(ledger.open_decisions()),
        "open_count": ledger.open_count,
        "damages": sorted(ledger.damages()),
        "horizon_ms": ledger.horizon_ms,
        "cluster": ledger.cluster,
        "enrolled": getattr(ledger, "enrolled", None),
        "participants": dict(ledger.participants),
        "version": ledger.version,
        "commits": dict(ledger[Commits].by_branch),
        "key_times": [ledger[KeyTimes].get_time_ms(digest) for digest in DIGESTS],
        "key_gap": ledger[KeyTimes].gap,
        "results": [ledger[Results].get_packed(txid) for txid in TXIDS if ledger.decision(txid) is not None],
        "sagas": dict(ledger[Sagas].by_txid),
    }


@examples(180)
@given(steps)
def test_same_commands_produce_same_ledger(done: list[Any]) -> None:
    plain, worn = Ledger(), Worn()
    for step in done:
        if isinstance(step, str):
            worn.do(step)
            continue
        worn.index += 1
        for command in step:
            result = plain.apply(command, TERM, worn.index)
            assert worn.ledger.apply(command, TERM, worn.index) == result
        assert everything(worn.ledger) == everything(plain)
    for last in ("shed", "restart"):
        worn.do(last)
        assert everything(worn.ledger) == everything(plain)


@examples(150)
@given(st.lists(readable, max_size=30))
def test_first_decision_never_changes(batches: list[list[Command]]) -> None:
    ledger = Ledger()
    stood: dict[TxId, Any] = {}
    for index, command in enumerate((command for batch in batches for command in batch), 1):
        ledger.apply(command, TERM, index)
        for txid in TXIDS:
            decision = ledger.decision(txid)
            if decision is not None:
                assert stood.setdefault(txid, decision.verdict) == decision.verdict
            if txid in stood:
                assert ledger.state(txid).name in ("FORGOTTEN", decision.state.name if decision else "FORGOTTEN")


@examples(25)
@given(st.lists(readable, min_size=1, max_size=12))
def test_ledger_round_trips_through_node_db(batches: list[list[Command]]) -> None:
    with tempfile.TemporaryDirectory() as place, closing(opened(Path(place) / "n1")) as db:
        ledger = load_ledger(db.load())
        index = db.load().applied_index
        for batch in [[RaiseVersion(NEWEST)], *batches]:
            for command in batch:
                ledger.apply(command, TERM, index)
            changes = ledger.take_changes()
            db.write(write(changes=changes, applied=(index, TERM), synced=False))
            ledger.on_stored(changes)
            assert everything(load_ledger(db.load())) == everything(ledger)
