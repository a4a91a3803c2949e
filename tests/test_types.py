"""Values are valid or cannot be created, with tests at each limit and one past it."""

import copy
import subprocess
import sys
import threading
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord._internal import uuid7
from raftcoord.errors import AbortCause, Aborted, LocalProtocolError
from raftcoord.types import (
    Answer,
    Outcome,
    State,
    TxId,
    Verdict,
    Vote,
    VoteKind,
    txid_lower_bound,
    validate_branch,
    validate_cluster_id,
    validate_name,
)

times = st.integers(0, (1 << 48) - 1)
tails = st.binary(min_size=10, max_size=10)
T = TxId.new(1_700_000_000_000, bytes(10))


@given(times, tails)
def test_txid_is_uuid7_with_timestamp(ms: int, tail: bytes) -> None:
    txid = TxId.new(ms, tail)
    assert len(txid) == 16
    assert (txid[6] >> 4, txid[8] >> 6) == (7, 2)
    assert txid.ms == ms


@given(times, tails)
def test_txid_round_trips_as_text(ms: int, tail: bytes) -> None:
    txid = TxId.new(ms, tail)
    text = str(txid)
    assert len(text) == 32
    hyphenated = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
    assert TxId.parse(text) == TxId.parse(text.upper()) == TxId.parse(hyphenated) == TxId.parse(txid) == txid
    assert repr(txid) == f"TxId({text})"


def test_txid_parses_all_driver_formats() -> None:
    for value in (
        UUID(str(T)),
        bytes(T),
        bytearray(T),
        memoryview(bytes(T)),
        str(T).encode(),
        str(UUID(str(T))).encode(),
    ):
        assert TxId.parse(value) == T
    with pytest.raises(LocalProtocolError, match="is not a txid"):
        TxId.parse(UUID("c3453a22-0a3a-4d9b-86f0-f30ee9252000"))  # a random UUID has no time


@given(times, times, tails, tails)
def test_txids_sort_by_time(one_ms: int, other_ms: int, one: bytes, other: bytes) -> None:
    if one_ms < other_ms:
        assert TxId.new(one_ms, one) < TxId.new(other_ms, other)


@given(times, tails)
def test_txid_lower_bound_separates_consecutive_milliseconds(ms: int, tail: bytes) -> None:
    assert txid_lower_bound(ms) <= TxId.new(ms, tail)
    assert ms == 0 or TxId.new(ms - 1, b"\xff" * 10) < txid_lower_bound(ms)


@pytest.mark.parametrize(
    "raw", [b"", T[:15], T + b"\x00", bytes(16), T[:6] + b"\x40" + T[7:], T[:8] + b"\x00" + T[9:], str(T), None, 5]
)
def test_invalid_txids_are_refused(raw: Any) -> None:
    with pytest.raises(LocalProtocolError, match="is not a txid"):
        TxId(raw)


@pytest.mark.parametrize(
    "text", ["", "0" * 32, str(T)[:31], str(T) + "0", f" {T}", f"{T}\n", "x" * 32, "٣" * 32, None, 7]
)
def test_parse_rejects_invalid_txid_text(text: Any) -> None:
    with pytest.raises(LocalProtocolError, match="is not a txid"):
        TxId.parse(text)


def test_new_txids_are_unique_and_ordered_across_threads() -> None:
    made: list[list[TxId]] = [[] for _ in range(4)]
    threads = [threading.Thread(target=lambda mine=mine: mine.extend(TxId.new() for _ in range(2000))) for mine in made]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(mine == sorted(mine) for mine in made)
    assert len({txid for mine in made for txid in mine}) == 8000


INTERRUPTED = """
import os, signal
from raftcoord import TxId
from raftcoord._internal import uuid7

made, now = [], uuid7.wall_ms

def interrupted():
    uuid7.wall_ms = now
    signal.raise_signal(signal.SIGUSR1)
    return now()

uuid7.wall_ms = interrupted
signal.signal(signal.SIGUSR1, lambda *_: made.append(TxId.new()))
made.append(TxId.new())
print(len(set(made)))

if os.fork() == 0:
    print(TxId.new() not in made, flush=True)
    os._exit(0)
os.wait()
os._exit(0)
"""


def test_txids_stay_unique_in_signal_handler_and_child() -> None:
    done = subprocess.run([sys.executable, "-uc", INTERRUPTED], capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "2\nTrue\n", done.stderr


def txids_of_a_clock(monkeypatch: pytest.MonkeyPatch, *ms: int) -> list[TxId]:
    """Return the txids that a process generates with these clock readings."""
    monkeypatch.setattr("raftcoord._internal.uuid7._generator", uuid7.Generator())
    clock = iter(ms)
    monkeypatch.setattr("raftcoord._internal.uuid7.wall_ms", lambda: next(clock))
    return [TxId.new() for _ in ms]


def test_txids_keep_increasing_after_small_clock_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second, third = txids_of_a_clock(monkeypatch, 5_000_000, 4_999_000, 5_000_001)
    assert first < second < third
    assert first.ms == second.ms == third.ms - 1


def test_txids_follow_clock_after_large_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    _, second, third = txids_of_a_clock(monkeypatch, 5_000_000, 4_998_999, 4_999_000)
    assert (second.ms, third.ms) == (4_998_999, 4_999_000)


@pytest.mark.parametrize("name", ["a", "9", "n1", "bank-a", "a" * limits.NAME_LENGTH_MAX])
def test_valid_names_are_accepted(name: str) -> None:
    assert validate_name(name, "node") == validate_branch(name) == name


@pytest.mark.parametrize(
    "name", ["", "-a", "a-", "A", "a_b", "a.b", "a b", "ä", "a\n", "a" * (limits.NAME_LENGTH_MAX + 1), None, 1, b"a"]
)
def test_invalid_names_are_refused(name: Any) -> None:
    with pytest.raises(LocalProtocolError, match=r"branch .* is not a name"):
        validate_branch(name)


def test_cluster_id_must_be_16_hex_digits() -> None:
    assert validate_cluster_id("0123456789abcdef") == "0123456789abcdef"
    for wrong in ("0123456789abcde", "0123456789abcdef0", "0123456789ABCDEF", "", None, b"0123456789abcdef"):
        with pytest.raises(LocalProtocolError, match="is not a cluster id"):
            validate_cluster_id(wrong)


def test_error_truncates_long_value() -> None:
    with pytest.raises(LocalProtocolError) as error:
        validate_name("x" * 10_000, "node")
    assert len(str(error.value)) < 250


def test_wire_enum_values_are_stable() -> None:
    assert [(v.name, v.value) for v in Verdict] == [("ABORT", 0), ("COMMIT", 1)]
    assert [(s.name, s.value) for s in State] == [("ABORTED", 0), ("COMMITTED", 1), ("UNDECIDED", 2), ("FORGOTTEN", 3)]
    assert [(k.name, k.value) for k in VoteKind] == [("NO", 0), ("YES", 1), ("READ_ONLY", 2)]
    assert f"{State.ABORTED}" == "ABORTED"


def test_only_committed_and_aborted_are_final() -> None:
    assert [Answer(T, state, "", 1, 2).final for state in State] == [True, True, False, False]


def test_raise_if_aborted_raises_only_on_abort() -> None:
    Outcome(T, True, "", 1, 2).raise_if_aborted()
    aborted = Outcome(T, False, "too little money", 1, 2, "bank-a")
    assert (aborted.state, Outcome(T, True, "", 1, 2).state) == (State.ABORTED, State.COMMITTED)
    with pytest.raises(Aborted, match="by branch 'bank-a': too little money") as error:
        aborted.raise_if_aborted()
    assert (error.value.txid, error.value.reason, error.value.branch) == (T, "too little money", "bank-a")


def test_vote_constructors_set_kind_and_reason() -> None:
    assert Vote.yes() == Vote(VoteKind.YES, "")
    assert Vote.read_only() == Vote(VoteKind.READ_ONLY, "")
    assert Vote.no("why") == Vote(VoteKind.NO, "why")
    at_the_bound = "x" * limits.REASON_LENGTH_MAX
    assert Vote.no(at_the_bound).reason == Vote.no(at_the_bound + "y").reason == at_the_bound


def test_vote_copies_keep_all_fields() -> None:
    assert Vote.yes(1)._replace(reason="x") == Vote(VoteKind.YES, "x", 1)
    no = Vote.no("busy", "full", cause=AbortCause.UNAVAILABLE)
    for same in (no._replace(), copy.deepcopy(no), Vote(**no._asdict())):
        assert tuple(same) == (VoteKind.NO, "busy", None, AbortCause.UNAVAILABLE, "full")
