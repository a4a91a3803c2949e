"""A byte stream decodes to the same messages and error however it is split into chunks."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from raftcoord.errors import RemoteProtocolError
from raftcoord.rpc import frames
from tests.judges.fuzz.shapes import altered, damaged, framed, ints, one_at_a_time, packed, pieces, texts, values
from tests.support.effort import examples

MAX_BYTES = 4096

errors = st.none() | st.tuples(texts, texts, st.dictionaries(texts, values, max_size=2)).map(list)
messages = (
    st.tuples(st.just(0), st.integers(0, frames.ID_MAX), texts, st.lists(values, max_size=3))
    | st.tuples(st.just(1), st.integers(0, frames.ID_MAX), errors, values)
    | st.tuples(st.just(2), texts, st.lists(values, max_size=3))
).map(list)
bodies = (
    messages.map(packed)
    | altered(messages, ints | values).map(packed)
    | damaged(messages.map(packed))
    | st.binary(max_size=40)
)


whole = st.lists(bodies.map(framed), max_size=5).map(b"".join)
streams = whole | damaged(whole, edits_max=2)


def read(parts: list[bytes]) -> tuple[list[Any], str]:
    """Return all messages, and the error that ended the stream or ""."""
    reader = frames.FrameReader(MAX_BYTES)
    got: list[Any] = []
    for part in parts:
        reader.feed(part)
        while (message := reader.next()) is not None:
            got.append(message)
        assert len(reader.buffer) < MAX_BYTES + 4
        if reader.fault:
            assert not reader.buffer
            return got, reader.fault
    return got, ""


@examples(200)
@given(streams, st.data())
def test_decoding_is_independent_of_chunking(stream: bytes, data: st.DataObject) -> None:
    whole = read([stream])
    assert repr(read(one_at_a_time(stream))) == repr(whole)  # as text, because nan is not equal to itself
    assert repr(read(data.draw(pieces(stream)))) == repr(whole)


@examples(200)
@given(bodies)
def test_decoded_frames_round_trip(body: bytes) -> None:
    try:
        message = frames.decode(body)
    except RemoteProtocolError:
        return
    written = frames.encode(message, frames.get_packer(), 1 << 20)
    assert repr(frames.decode(written[4:])) == repr(message)
