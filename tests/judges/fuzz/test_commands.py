"""A log entry either decodes exactly, or halts the node and is rejected when a peer sends it."""

from random import Random
from typing import Any

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord.consensus.entries import decode_forwarded
from raftcoord.core.commands import KINDS, RawEntry, decode_entry_header, encode_command, encode_entry
from raftcoord.errors import Halt, RemoteProtocolError
from tests.judges.fuzz.shapes import altered, commands, damaged, fields, ints, packed, rows, wild
from tests.support.effort import examples

numbers = st.integers(0, 9) | st.sampled_from([1 << 31, (1 << 63) - 1])
written = st.builds(
    lambda origin, boot, seq, batch: encode_entry(origin, boot, seq, [encode_command(one) for one in batch]),
    numbers,
    numbers,
    numbers,
    st.lists(commands, max_size=3),
)
"""Entries in this release's format, which may exceed the codec's bounds."""

loose = st.tuples(
    st.just(1), numbers, numbers, numbers, st.lists(rows | altered(rows, ints | wild, 1), min_size=1, max_size=3)
)
crooked = altered(rows, ints | wild, 1).map(lambda row: encode_entry(1, 1, 1, [packed(row)]))
deep = st.integers(1, 1100).map(lambda levels: encode_entry(1, 1, 1, [b"\x91" * levels + b"\xc0"]))
entries = (
    written
    | altered(loose, wild).map(packed)
    | damaged(written)
    | deep
    | crooked
    | wild.map(packed)
    | st.binary(max_size=60)
)


def written_again(entry: RawEntry) -> bytes:
    return encode_entry(entry.origin, entry.boot, entry.seq, [encode_command(one) for one in entry.commands()])


def read(data: bytes) -> RawEntry | None:
    """Return the entry if it decodes completely."""
    try:
        entry = decode_entry_header(data)
        entry.commands()
    except Halt:
        return None
    return entry


@examples(400)
@given(entries)
def test_any_entry_decodes_or_halts(data: bytes) -> None:
    entry = read(data)
    if entry is None:
        with pytest.raises(RemoteProtocolError):
            decode_forwarded(data)
        return
    if any(command.bounds_error(limits.TIME_MS_MAX) for command in entry.commands()):
        with pytest.raises(RemoteProtocolError, match="an entry with"):
            decode_forwarded(data)
    else:
        assert decode_forwarded(data) == entry.commands()
    # Not the same bytes: MessagePack writes one number in several ways, and nodes pass on what the proposer wrote.
    again = decode_entry_header(written_again(entry))
    assert again[:3] == entry[:3]
    assert again.commands() == entry.commands()
    assert written_again(again) == written_again(entry)


@examples(200)
@given(written)
def test_entry_reencodes_to_same_bytes(data: bytes) -> None:
    entry = read(data)
    assert entry is None or written_again(entry) == data


@examples(100)
@given(commands)
def test_command_round_trips(command: Any) -> None:
    entry = read(encode_entry(1, 2, 3, [encode_command(command)]))
    assert entry is None or entry.commands() == (command,)
    assert entry is None or type(entry.commands()[0]) is type(command)


@pytest.mark.parametrize("kind", KINDS)
def test_strategy_generates_every_command_kind(kind: int) -> None:
    """The tests above are not vacuous: some commands of each kind do decode."""
    drawn = fields(KINDS[kind]).map(lambda command: encode_entry(1, 1, 1, [encode_command(command)]))
    first = settings(examples(9000), phases=[Phase.generate])  # not the smallest: that takes much longer to find
    find(drawn, lambda data: read(data) is not None, settings=first, random=Random(1))
