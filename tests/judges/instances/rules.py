"""The rules. Each problem is a line of the form "rule: details".

A busy machine must not break a rule. So the rules use counts and the recorded intervals of functions, and ignore the
time in which the control was slow too.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from tests.judges.instances.application import PRICE
from tests.judges.instances.history import Call, History, Life, Order, Span

DELAY_S: Final = 10
"""How long a frozen or hung instance may delay the others."""
STUCK_SHARE: Final = 0.1
"""The share of the participant's time that stuck orders may take, after the first FREE_TRIES of each."""
FREE_TRIES: Final = 3
"""The coordinator's try, and two of the leader, which has no record of the first."""
NODES: Final = 3
"""A node avoids a frozen or hung instance only once one of its own requests waits there."""
VOTER_WAIT_S: Final = 20
"""How long a branch is kept for an instance that is stopping or does not answer."""
VOTER_FAILURES: Final = 3
"""The number of failed outcomes after which any instance may finish a branch."""

_ENOUGH_S: Final = 2.5
"""An order must commit if it has this much time in which nothing may delay it. It normally needs a hundredth."""
_RECONNECT_S: Final = 2
"""The time that an instance may need to resume its work after a start, a freeze or a hang."""
_BACKLOG_SHARE: Final = 0.2
"""The share of an outage of all instances that they may need afterwards, to abort the expired orders."""
_SHARE_MARGIN_S: Final = 0.25
"""How far stuck orders may exceed their share. The duration of a quick failure varies with the machine's load."""
_WAKE_S: Final = 5
"""The time within which a stuck order is tried again, once its pause is ended."""


def find_problems(history: History) -> list[str]:
    rules = (_sums, _outcomes, _voters, _seat, _damage, _endings, _stuck_share, _unrelated_orders)
    return [problem for rule in rules for problem in rule(history)]


# -- the data -----------------------------------------------------------------------------------------------------


def _sums(history: History) -> Iterator[str]:
    """No update is lost: the amounts are the sums of the calls in the journal."""
    seat_orders = {order.number for order in history.orders if order.kind == "seat"}
    expected = {"buyer": 0, "seller": 0, "seats": 1}
    for call in history.list_applied():
        sign = -1 if call.function == "reserve" else 1
        row = "seller" if call.function == "confirm" else "buyer"
        expected[row] += sign * (PRICE + history.lives[call.instance].fee)
        if call.order in seat_orders and call.function != "confirm":
            expected["seats"] += sign
    if history.amounts != expected:
        yield f"an update is lost: the store has {history.amounts}, and its journal adds up to {expected}"


def _outcomes(history: History) -> Iterator[str]:
    """Each branch has one outcome, and an order is confirmed once if it has committed, and otherwise not at all."""
    outcomes = [call for call in history.list_applied() if call.function != "reserve"]
    if repeated := [branch for branch, count in Counter(call.branch for call in outcomes).items() if count > 1]:
        yield f"a branch has two outcomes: {repeated}"
    confirms = Counter(call.order for call in outcomes if call.function == "confirm")
    unfinished = {call.order for call in history.list_unfinished()}
    results = defaultdict(set)
    for order in history.orders:
        if order.kind != "seat" and order.number not in unfinished:  # other rules cover those
            results[order.number].add(order.result)
    for number, seen in results.items():
        allowed = {1} if "committed" in seen else {0, 1} if "unknown" in seen else {0}
        if confirms[number] not in allowed or {"committed", "refused"} <= seen:
            yield f"an outcome is wrong: order {number} was {sorted(seen)}, and has {confirms[number]} confirms"


def _voters(history: History) -> Iterator[str]:
    """The instance that has reserved also finishes the branch, unless it has failed."""
    calls = {call.id: call for call in history.calls}
    moved = [
        call
        for call in history.list_applied()
        if call.instance != calls[call.branch].instance and not _may_move(history, calls[call.branch], call)
    ]
    if moved:
        fees = [life.fee for life in history.lives]
        wrong = sum(fees[call.instance] != fees[calls[call.branch].instance] for call in moved)
        counts = f"{len(moved)} times, {wrong} with another fee"
        shown = ", ".join(f"{call.function} {call.id} of reserve {call.branch}" for call in moved[:5])
        yield f"another instance finishes a healthy voter's branch: {counts}: {shown}"


def _may_move(history: History, vote: Call, outcome: Call) -> bool:
    voter = history.lives[vote.instance]
    if voter.is_killed and voter.ended <= outcome.end:
        return True
    if outcome.start > history.failover or outcome.start - vote.start > VOTER_WAIT_S - 1:
        return True
    if sum(call.branch == vote.id and call.fault == "stuck" for call in history.calls) >= VOTER_FAILURES:
        return True
    absences = _list_absences(history, vote.instance)
    sent = min((order.start for order in history.orders if order.number == vote.order), default=vote.start)
    return any(_overlap(span, Span(sent - _RECONNECT_S, outcome.end)) for span in absences)


def _seat(history: History) -> Iterator[str]:
    buyers = [order.number for order in history.orders if order.kind == "seat" and order.result == "committed"]
    if len(buyers) > 1:
        yield f"the last seat is sold twice: to the orders {buyers}"


def _damage(history: History) -> Iterator[str]:
    if history.failover == math.inf and history.damage:
        yield f"damage is recorded without a loss: {history.damage}"
    if history.failover < math.inf and not history.damage:
        yield "a loss is not reported: the nodes have recorded no damage"


def _endings(history: History) -> Iterator[str]:
    """Every branch ends once the cause is corrected, and the operator need not wait for the next try."""
    if unfinished := [call.id for call in history.list_unfinished()]:
        yield f"a branch does not end: the store has no outcome for the reserves {unfinished}"
    elif history.open_transactions:
        yield f"a branch does not end: the ledger still awaits {history.open_transactions}"
    stuck = {call.branch for call in history.calls if call.fault == "stuck" and call.start < history.corrected}
    for call in history.list_applied():
        if call.branch in stuck and history.woken < call.start:
            running = [Span(each.start, each.end) for each in history.calls if each.end < math.inf]
            if (idle := _measure_free(Span(history.woken, call.start), [*history.busy, *running])) > _WAKE_S:
                yield f"the pause is not ended: order {call.order} was finished after {idle:.1f} s of idleness"


# -- the other orders ---------------------------------------------------------------------------------------------


def _list_limited_tries(history: History) -> list[Call]:
    """Return the failed outcomes that count against STUCK_SHARE. An instance that connects allows one more each."""
    connections = [life.ready for life in history.lives]
    connections += [span.end for number in range(len(history.lives)) for span in _list_absences(history, number)]
    connections += [life.ended for life in history.lives if life.is_killed]  # a try that it ends has no result
    connections += FREE_TRIES * history.elections  # a new leader has no record of the earlier tries
    tries = defaultdict(list)
    for call in history.calls:
        if call.fault == "stuck" and call.function != "reserve" and call.start < history.corrected:
            tries[call.branch].append(call)
    limited = []
    for calls in tries.values():
        later = calls[FREE_TRIES:]
        for at in sorted(each for each in connections if each > calls[0].start):
            if free := next((call for call in later if call.start > at - _RECONNECT_S), None):
                later.remove(free)
        limited += [call for call in later if call.end < math.inf]
    return sorted(limited, key=lambda call: call.start)


def _list_excess_tries(history: History) -> list[Call]:
    """Return the tries that have begun although the earlier ones had taken more than their share."""
    first = min((call.start for call in history.calls if call.fault == "stuck"), default=0)
    used = 0.0
    excess = []
    for call in _list_limited_tries(history):
        if used > STUCK_SHARE * (call.start - first) + _SHARE_MARGIN_S:
            excess.append(call)
        used += call.end - call.start
    return excess


def _stuck_share(history: History) -> Iterator[str]:
    if excess := _list_excess_tries(history):
        tries = _list_limited_tries(history)
        used = sum(call.end - call.start for call in tries)
        total = tries[-1].end - min(call.start for call in history.calls if call.fault == "stuck")
        yield (
            f"stuck orders take too much time: {len(tries)} later tries took {used:.1f} of {total:.1f} s, "
            f"and {len(excess)} of them began too early"
        )


def _unrelated_orders(history: History) -> Iterator[str]:
    """An unrelated order commits, unless one healthy instance could have failed it too, or DELAY_S allows it."""
    excuses = _list_excuses(history)
    orders = [order for order in history.orders if order.kind == "unrelated"]
    work = [Span(call.start, call.end) for call in history.calls if not call.fault and not _is_cut(history, call)]
    failed = [order for order in orders if order.result != "committed" and not _is_excused(order, excuses, work)]
    for instance in range(len(history.lives)):
        for absence in _list_absences(history, instance):
            during = [order for order in failed if absence.start <= order.start <= absence.end]
            failed = [order for order in failed if order not in during[: NODES - 1]]  # one node has sent it a request
    if failed:
        numbers = [order.number for order in failed[:8]]
        yield f"unrelated orders fail: {len(failed)} of {len(orders)}, such as {numbers}: {failed[0].reason}"


def _is_excused(order: Order, excuses: list[Span], work: list[Span]) -> bool:
    """``work`` has the healthy calls, for which one instance would let the order wait too."""
    free = _measure_free(Span(order.start, order.end), [*excuses, *work])
    has_waited = order.end - order.start > _ENOUGH_S
    return free < _ENOUGH_S and (has_waited or any(_overlap(span, Span(order.start, order.end)) for span in excuses))


def _is_cut(history: History, call: Call) -> bool:
    """Return whether a call's instance was killed or frozen while it ran."""
    freezes = history.lives[call.instance].freezes
    return call.end == math.inf or any(_overlap(span, Span(call.start, call.end)) for span in freezes)


def _list_excuses(history: History) -> list[Span]:
    """Return the spans in which the participant need not serve an unrelated order."""
    excess = _list_excess_tries(history)
    excuses = [
        Span(call.start, min(call.end, _get_death(history.lives[call.instance])))
        for call in history.calls
        if call.fault in ("slow", "stuck") and call not in excess
    ]
    absences = [_list_absences(history, number) for number in range(len(history.lives))]
    previous_end = -math.inf
    for span in sorted(span for spans in absences for span in spans):
        # An instance that freezes while it waits for the lock receives it when the previous holder loses it.
        end = min(span.end, max(span.start, previous_end) + DELAY_S)
        excuses.append(Span(span.start, end))
        previous_end = max(previous_end, end)
    healthy = [
        span
        for life, spans in zip(history.lives, absences, strict=True)
        for span in _subtract(Span(life.ready, life.ended), spans)
    ]
    for outage in _subtract(Span(min(life.started for life in history.lives), math.inf), healthy):
        backlog_s = _BACKLOG_SHARE * (outage.end - outage.start)
        excuses.append(Span(outage.start, outage.end + _RECONNECT_S + backlog_s))
    return [*history.busy, *excuses]


def _get_death(life: Life) -> float:
    return life.ended if life.is_killed else math.inf


def _list_absences(history: History, instance: int) -> list[Span]:
    """Return the spans in which an instance was frozen, or had a hung function."""
    life = history.lives[instance]
    hangs = [Span(call.start, call.end) for call in history.calls if call.instance == instance and call.fault == "hung"]
    return [Span(span.start, min(span.end, _get_death(life))) for span in (*life.freezes, *hangs)]


def _overlap(first: Span, second: Span) -> bool:
    return first.start <= second.end and second.start <= first.end


def _subtract(whole: Span, spans: Iterable[Span]) -> list[Span]:
    """Return the parts of ``whole`` that none of the spans covers."""
    parts = []
    start = whole.start
    for span in sorted(spans):
        parts.append(Span(start, min(span.start, whole.end)))
        start = max(start, span.end)
    parts.append(Span(start, whole.end))
    return [part for part in parts if part.start < part.end]


def _measure_free(whole: Span, spans: Iterable[Span]) -> float:
    return sum(part.end - part.start for part in _subtract(whole, spans))
