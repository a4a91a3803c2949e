"""The log entry codec: every command round-trips, and unreadable input halts the node."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord.core.commands import FORMAT, KINDS, decode_entry_header, encode_command, encode_entry
from raftcoord.core.tables.audit_log import AuditEntry
from raftcoord.core.tables.cluster_id import ReplaceIdentity, SetClusterId
from raftcoord.core.tables.commits import RecordCommit
from raftcoord.core.tables.damages import Acknowledge, ChooseOutcome, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.key_times import BindKey, EndKeyGap, ExpireKeys, RebindKeys
from raftcoord.core.tables.locks import Acquire, Break, Expire, Keep, Release, Renew
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.core.tables.participants import Bind
from raftcoord.core.tables.sagas import BeginStep
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.ticket_keys import SetTicketKeys
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.errors import Halt, LocalProtocolError
from raftcoord.types import TxId, Verdict

txids = st.builds(TxId.new, st.integers(0, (1 << 48) - 1), st.binary(min_size=10, max_size=10))
texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
branches = st.lists(texts, max_size=4).map(tuple)
times = st.integers(0, (1 << 63) - 1)
moments = st.integers(0, limits.TIME_MS_MAX)
pairs = st.lists(st.tuples(txids, branches), max_size=4).map(tuple)
identities = st.binary(min_size=16, max_size=16).map(bytes.hex)
numbers = st.lists(times, max_size=4).map(tuple)
maybe_text = st.none() | texts
decided = (branches, texts, texts, times, maybe_text)
digests = st.binary(min_size=16, max_size=16)
commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(Decide, txids, st.sampled_from(Verdict), *decided, st.none(), st.none(), st.none() | st.binary()),
    st.builds(Decide, txids, st.just(Verdict.ABORT), *decided, texts, maybe_text, st.none()),
    st.builds(BindKey, digests, moments, st.booleans()),
    st.builds(RebindKeys, st.tuples(digests, digests), st.tuples(moments, moments), st.tuples(moments, moments)),
    st.builds(ExpireKeys, st.lists(digests, max_size=4).map(tuple), moments),
    st.builds(EndKeyGap, times),
    st.builds(Complete, st.lists(st.tuples(txids, branches), max_size=4).map(tuple)),
    st.builds(AdvanceHorizon, st.integers(0, (1 << 48) - 1)),
    st.builds(SetClusterId, texts, st.none() | times),
    st.builds(Heuristic, txids, texts, texts, times),
    st.builds(Acknowledge, txids, texts, texts, times),
    st.builds(ReplaceIdentity, texts, identities),
    st.builds(Bind, texts, identities, identities | st.just(""), texts, times),
    st.builds(Close, pairs, texts, texts, times),
    st.builds(LowerHorizon, moments, moments, texts, moments),
    st.builds(Settle, pairs, texts, times),
    st.builds(RecordLostOutcome, txids, st.sampled_from(Verdict), branches, texts, texts, times),
    st.builds(RaiseVersion, st.integers(0, NEWEST)),
    st.builds(AuditEntry, txids, texts, texts, texts),
    st.builds(Acquire, identities, times, texts, times, branches, st.booleans(), times, times),
    st.builds(Acquire, identities, times, texts, times, branches, st.booleans(), times, times, txid=identities),
    st.builds(Keep, identities, times, identities),
    st.builds(Release, identities, numbers),
    st.builds(Renew, identities, times, numbers),
    st.builds(Expire, st.lists(st.tuples(identities, times), max_size=4).map(tuple)),
    st.builds(Break, texts, texts, times),
    st.builds(RecordCommit, texts, moments, txids),
    st.builds(BeginStep, txids, texts, times),
    st.builds(ChooseOutcome, txids, texts, st.sampled_from(Verdict), texts, times),
)
names = st.integers(0, (1 << 64) - 1)
T = TxId.new(1, bytes(10))


@given(st.lists(commands, max_size=20), names, names, names)
def test_entry_round_trips(batch: list[Command], origin: int, boot: int, seq: int) -> None:
    entry = decode_entry_header(encode_entry(origin, boot, seq, [encode_command(command) for command in batch]))
    assert (entry.origin, entry.boot, entry.seq) == (origin, boot, seq)
    assert list(entry.commands()) == batch
    assert [type(command) for command in entry.commands()] == [type(command) for command in batch]


def test_command_type_codes_are_stable() -> None:
    assert list(KINDS.items()) == [
        (1, Decide),
        (2, Complete),
        (3, AdvanceHorizon),
        (4, SetClusterId),
        (5, Heuristic),
        (6, Acknowledge),
        (7, ReplaceIdentity),
        (9, Bind),
        (10, Close),
        (11, LowerHorizon),
        (12, Settle),
        (13, RecordLostOutcome),
        (14, RaiseVersion),
        (15, AuditEntry),
        (20, Acquire),
        (21, Release),
        (22, Renew),
        (23, Expire),
        (24, Break),
        (25, SetTicketKeys),
        (26, Keep),
        (27, RecordCommit),
        (28, ChooseOutcome),
        (29, BindKey),
        (30, BeginStep),
        (31, RebindKeys),
        (32, ExpireKeys),
        (33, EndKeyGap),
    ]
    assert msgpack.packb(FORMAT) == b"\x01"


def test_decision_encoding_is_stable() -> None:
    command = Decide(T, Verdict.COMMIT, ("a",), "why", "b", 7)
    expected = (
        "95" + "01" + "010203" + "91" + "97" + "01" + "c410" + T.hex() + "01" + "91a161" + "a3776879" + "a162" + "07"
    )
    assert encode_entry(1, 2, 3, [encode_command(command)]).hex() == expected


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_halt(data: bytes) -> None:
    readable_or_halt(data)


anything = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats()
    | st.text(max_size=5)
    | st.binary(),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=20,
)
rows = st.builds(lambda kind, fields: [kind, *fields], st.integers(0, 12), st.lists(anything, max_size=7))


@given(
    anything | st.builds(lambda rest, found: [FORMAT, 1, 1, *rest, found], st.lists(names, max_size=2), st.lists(rows))
)
def test_arbitrary_messagepack_decodes_or_halts(value: Any) -> None:
    readable_or_halt(msgpack.packb(value))


def readable_or_halt(data: bytes) -> None:
    try:
        found = decode_entry_header(data).commands()
    except Halt:
        return
    assert all(type(command) in KINDS.values() for command in found)


@given(st.lists(commands, min_size=1, max_size=3), st.data())
def test_truncated_or_padded_entry_halts(batch: list[Command], data: st.DataObject) -> None:
    whole = encode_entry(1, 2, 3, [encode_command(command) for command in batch])
    cut = data.draw(st.integers(0, len(whole) - 1))
    for wrong in (whole[:cut], whole + b"\x00"):
        with pytest.raises(Halt, match="newer version"):
            decode_entry_header(wrong).commands()


def one(*row: Any) -> bytes:
    return msgpack.packb([FORMAT, 1, 1, 1, [row]])


@pytest.mark.parametrize(
    "entry",
    [
        msgpack.packb([FORMAT + 1, 1, 1, 1, []]),
        msgpack.packb([0, 1, 1, 1, []]),
        msgpack.packb([FORMAT, 1, 1, []]),
        msgpack.packb([FORMAT, "n1", 1, 1, []]),
        msgpack.packb([]),
        one(),
        one(0),
        one(8, 1),
        one("decide"),
        one(True, T, 1, [], "", "", 0),
        one(1, T, 2, [], "", "", 0),
        one(1, T, True, [], "", "", 0),
        one(1, T, 1, "ab", "", "", 0),
        one(1, T, 1, [b"a"], "", "", 0),
        one(1, T, 1, [], None, "", 0),
        one(1, T, 1, [], "", "", 0.5),
        one(1, T, 1, [], "", "", True),
        one(1, T, 1, [], "", ""),
        one(1, T[:15], 1, [], "", "", 0),
        one(1, bytes(16), 1, [], "", "", 0),
        one(2, [[T]]),
        one(2, [[T, "a"]]),
        one(2, [[T.hex(), []]]),
        one(2, []) + b"\x00",
        one(3, -1),
        one(3, 1 << 48),
        one(3, True),
        one(4, 5),
        one(5, T, "a", "what", "when"),
        one(6, T, "a", None, 1),
        one(7, "n3", bytes(16)),
        one(7, "n3", "0" * 31),
        one(7, "n3", "0" * 33),
        one(7, "n3", "F" * 32),
        one(7, b"n3", "0" * 32),
        one(7, "n" * 33, "0" * 32),
        one(7, "n3"),
    ],
)
def test_unreadable_entry_halts_the_node(entry: bytes) -> None:
    with pytest.raises(Halt, match="what this version cannot read"):
        decode_entry_header(entry).commands()


@pytest.mark.parametrize("before_ms", [0, (1 << 48) - 1])
def test_horizon_boundary_values_decode(before_ms: int) -> None:
    assert decode_entry_header(one(3, before_ms)).commands() == (AdvanceHorizon(before_ms),)


@pytest.mark.parametrize("name", ["n", "n" * 32])
def test_node_name_boundary_lengths_decode(name: str) -> None:
    assert decode_entry_header(one(7, name, "0f" * 16)).commands() == (ReplaceIdentity(name, "0f" * 16),)


@pytest.mark.parametrize("count", [0, 1, 15, 16, (1 << 16) - 1])
def test_entry_round_trips_up_to_command_limit(count: int) -> None:
    entry = decode_entry_header(encode_entry(1, 2, 3, [encode_command(AdvanceHorizon(5))] * count))
    assert entry.commands() == (AdvanceHorizon(5),) * count


def test_entry_over_command_limit_is_rejected() -> None:
    with pytest.raises(LocalProtocolError, match="65536 commands"):
        encode_entry(1, 2, 3, [encode_command(AdvanceHorizon(5))] * (1 << 16))


@pytest.mark.parametrize("levels", [64, 900, 1000, 1019])
def test_deeply_nested_command_halts(levels: int) -> None:
    entry = encode_entry(1, 1, 1, [b"\x91" * levels + b"\xc0", b"\x92\x01" + b"\x91" * levels + b"\xc0"])
    for row in decode_entry_header(entry).rows:
        with pytest.raises(Halt, match="cannot read"):
            decode_entry_header(entry)._replace(rows=(row,)).commands()
