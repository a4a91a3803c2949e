"""Hypothesis strategies for the messages between nodes."""

from typing import Any, Final

from hypothesis import strategies as st

from raftcoord.consensus import engine
from raftcoord.core.commands import encode_command, encode_entry
from tests.judges.fuzz.shapes import commands, damaged

DOCUMENTED: Final = (
    "invariant broken: two leaders in term",  # Raft 5.2: one leader a term
    "invariant broken: the leader contradicts the committed entry",  # Raft 5.4: what is committed stays
)

terms = st.integers(0, 4)
indexes = st.integers(0, 7)
far = st.sampled_from([8, 1000, (1 << 62)])
far_indexes = far | st.just(engine.NUMBER_MAX)
flags = st.booleans()
opaque = st.builds(
    lambda one, seq: encode_entry(1 + seq % 3, 7, seq, [encode_command(one)]), commands, st.integers(0, 3)
)
datas = opaque.map(lambda entry: engine.REGULAR + entry) | st.just(engine.NO_OP) | st.binary(max_size=4)


@st.composite
def appends(draw: st.DrawFn) -> list[Any]:
    """Generate an AppendEntries message with consecutive entries."""
    term, previous = draw(st.integers(1, 4)), draw(indexes)
    previous_term = draw(st.integers(0, term))
    entries, entry_term = [], previous_term
    for number in range(draw(st.integers(0, 3))):
        entry_term = draw(st.integers(entry_term, term))
        entries.append([draw(datas), previous + 1 + number, entry_term])
    return [1, term, draw(indexes | far_indexes), previous, previous_term, entries]


def _listed(*fields: Any) -> st.SearchStrategy[list[Any]]:
    return st.tuples(*fields).map(list)


checked = st.one_of(
    appends(),
    appends(),
    _listed(st.just(2), terms, indexes | far_indexes, flags, flags),
    _listed(st.just(3), terms | far, indexes | far_indexes, terms | far),
    _listed(st.just(4), terms),
    _listed(st.just(5), terms | far, indexes | far_indexes, terms | far),
    _listed(st.just(6), terms, terms, flags),
    _listed(st.just(7), st.lists(opaque | st.binary(max_size=8) | damaged(opaque), max_size=2)),
)
"""Well-formed messages. Terms and indexes are small, so that the messages interact."""
