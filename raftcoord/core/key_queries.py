"""Queries that bind a submit's key to its time (tables/key_times.py). See outcome_queries.py for the form."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftcoord.core.outcome_queries import AppliedState, Propose, Query, read_barrier
from raftcoord.core.tables.key_times import BindKey, BindResult, EndKeyGap, KeyTimes, RebindKeys
from raftcoord.core.tables.version import KEYS_VERSION
from raftcoord.errors import FutureTxid, NotKnown, Unavailable
from raftcoord.limits import ClockBounds

_UNCONFIRMED_MESSAGE: Final = "no majority has confirmed the key in time, so nothing was attempted; try again"
_NO_TIME_MESSAGE: Final = (
    "nothing was attempted, because the ledger does not accept this node's time: either the cluster was just "
    "recovered, or a clock is wrong. Retry in a few minutes, or check the clocks with `raftcoord doctor`"
)


class ClusterTime(NamedTuple):
    """A node's clock, and how far each other voter's clock is ahead of it (ms), or None if that is not known."""

    own_ms: int
    offsets_ms: Sequence[int | None]

    def _list_known_ms(self) -> list[int]:
        """Return the known clocks, latest first."""
        return sorted([self.own_ms + each for each in (0, *self.offsets_ms) if each is not None], reverse=True)

    @property
    def reached_ms(self) -> int:
        """The time that a majority of the clocks has reached. If too few are known, it is the earliest of them."""
        known_ms = self._list_known_ms()
        return known_ms[min((len(self.offsets_ms) + 1) // 2, len(known_ms) - 1)]

    @property
    def has_majority(self) -> bool:
        """Whether the clocks of a majority are known. Otherwise all known ones may be wrong."""
        return 2 * len(self._list_known_ms()) > len(self.offsets_ms) + 1

    def is_after_majority(self, time_ms: int) -> bool:
        """Return whether a majority of the clocks is known to be earlier than ``time_ms``."""
        return 2 * sum(each < time_ms for each in self._list_known_ms()) > len(self.offsets_ms) + 1


def _await_clocks(read_time: Callable[[], ClusterTime]) -> Query[ClusterTime]:
    """Return the time once a majority's clocks are known. A key with a time in the future could not run until then."""
    if not read_time().has_majority:
        yield from read_barrier(_UNCONFIRMED_MESSAGE)
    time = read_time()
    if not time.has_majority:
        raise Unavailable(
            "nothing was attempted, because this node cannot compare its clock with a majority; try again"
        )
    return time


def bind_key(
    applied: AppliedState,
    digest: bytes,
    given_ms: int | None,
    read_time: Callable[[], ClusterTime],
    clocks: ClockBounds,
) -> Query[BindResult]:
    """Return the key's time. If it has none, bind it to ``given_ms``, or else to the present.

    The time is None if the key stays without a binding: the cluster's version is too low, ``given_ms`` is forgotten
    or lost, or no time is given during a key gap.
    """
    if applied.ledger.version < KEYS_VERSION:
        yield from read_barrier(_UNCONFIRMED_MESSAGE)
        if applied.ledger.version < KEYS_VERSION:
            return BindResult((None,))
    keys = applied.ledger[KeyTimes]
    known_ms = keys.get_time_ms(digest)
    # An outdated binding is harmless, because its attempts give their old outcome. A refusal needs the current one.
    if known_ms is not None and given_ms in (None, known_ms) and keys.accepts(known_ms):
        return BindResult((known_ms,))

    time = (yield from _await_clocks(read_time)) if given_ms is None else read_time()
    created_ms = time.reached_ms if given_ms is None else given_ms
    if created_ms > time.reached_ms + clocks.future_ms_max:
        if not time.is_after_majority(created_ms - clocks.future_ms_max):
            raise Unavailable(
                "created_ms is in the future for a node, and the clocks of the others differ or are not known. Try "
                "again, and compare the clocks with `raftcoord doctor`"
            )
        raise FutureTxid(
            f"created_ms is {(created_ms - time.reached_ms) // 1000} s ahead of the nodes' clocks, and at most "
            f"{clocks.future_ms_max // 1000} s are allowed. Check its value and its time zone, and compare the clocks "
            "with `raftcoord doctor`"
        )
    try:
        result: BindResult = yield Propose(BindKey(digest, created_ms, given_ms is not None))
    except NotKnown:
        raise Unavailable(_UNCONFIRMED_MESSAGE) from None
    (bound_ms,) = result.times_ms
    if bound_ms is None and given_ms is None and applied.ledger[KeyTimes].gap is None:
        raise Unavailable(_NO_TIME_MESSAGE)
    return result


def rebind_keys(
    applied: AppliedState, command: RebindKeys, read_time: Callable[[], ClusterTime]
) -> Query[tuple[int | None, ...]]:
    """Propose ``command``, with the present instead of each time 0. Return the time that each key has afterwards."""
    yield from read_barrier(_UNCONFIRMED_MESSAGE)
    now_ms = (yield from _await_clocks(read_time)).reached_ms
    command = command._replace(times_ms=tuple(each or now_ms for each in command.times_ms))
    if not applied.ledger[KeyTimes].accepts(now_ms):
        raise Unavailable(_NO_TIME_MESSAGE)
    try:
        result: BindResult = yield Propose(command)
    except NotKnown:
        raise Unavailable("no majority has confirmed the new times in time; it is safe to repeat the command") from None
    return result.times_ms


def end_key_gap(applied: AppliedState) -> Query[str | None]:
    """End the key gap, and return its cause, or None if there was none."""
    yield from read_barrier(_UNCONFIRMED_MESSAGE)
    gap = applied.ledger[KeyTimes].gap
    if gap is None:
        return None
    try:
        yield Propose(EndKeyGap(gap.log_index))
    except NotKnown:
        raise Unavailable("no majority has confirmed the change in time; it is safe to repeat the command") from None
    return gap.cause
