"""Each rule finds its fault in a small history, and accepts the nearest correct one."""

import math
from dataclasses import replace

import pytest

from tests.judges.instances.application import PRICE
from tests.judges.instances.history import Call, History, Life, Order, Span
from tests.judges.instances.rules import find_problems
from tests.judges.instances.stories import generate, parse


def list_broken(history: History) -> list[str]:
    return [problem.partition(":")[0] for problem in find_problems(history)]


def make_history(finisher: int = 0, at: float = 1.5) -> History:
    """Two instances, and one order. The first instance reserves, and ``finisher`` confirms."""
    return History(
        lives=[Life(fee=0, started=-9, ready=-9), Life(fee=0, started=-9, ready=-9)],
        calls=[
            Call("vote", 0, "reserve", 1, "vote", 1, 1.1),
            Call("end", finisher, "confirm", 1, "vote", at, at + 0.1),
        ],
        orders=[Order(1, "faulty", 1, 1.7, "committed")],
        amounts={"buyer": -PRICE, "seller": PRICE, "seats": 1},
        journal=["vote", "end"],
    )


def add_tries(history: History, *starts: float) -> History:
    """Add failed calls of the order's ``confirm``, of two seconds each."""
    history.calls += [Call(f"try {at}", 0, "confirm", 1, "vote", at, at + 2, "stuck") for at in starts]
    return history


def add_failed_order(history: History, at: float) -> History:
    history.orders.append(Order(len(history.orders) + 1, "unrelated", at, at + 4, "failed"))
    return history


def test_printed_story_can_be_replayed() -> None:
    for story in map(generate, range(50)):
        assert parse(repr(story)) == story


def test_lost_update_is_found() -> None:
    history = make_history()
    assert list_broken(history) == []
    history.amounts["seller"] = 0
    assert list_broken(history) == ["an update is lost"]


def test_confirm_of_refused_order_is_found() -> None:
    history = make_history()
    history.orders[0].result = "refused"
    assert list_broken(history) == ["an outcome is wrong"]


def test_second_outcome_is_found() -> None:
    history = make_history()
    history.calls.append(replace(history.calls[1], id="again", function="cancel"))
    history.journal.append("again")
    history.amounts["buyer"] = 0
    assert list_broken(history) == ["a branch has two outcomes"]


def test_only_failed_voter_loses_its_branch() -> None:
    history = make_history(finisher=1)
    assert list_broken(history) == ["another instance finishes a healthy voter's branch"]
    history.lives[0].ended = 1.2
    assert list_broken(history) == ["another instance finishes a healthy voter's branch"]
    history.lives[0].is_killed = True
    assert list_broken(history) == []


def test_second_sale_of_the_seat_is_found() -> None:
    history = replace(make_history(), failover=5, damage=["lost"])
    history.orders += [Order(2, "seat", 6, 7, "committed"), Order(3, "seat", 9, 10, "failed")]
    assert list_broken(history) == []
    history.orders[-1].result = "committed"
    assert list_broken(history) == ["the last seat is sold twice"]


def test_damage_is_recorded_only_after_a_loss() -> None:
    assert list_broken(replace(make_history(), damage=["lost"])) == ["damage is recorded without a loss"]
    assert list_broken(replace(make_history(), failover=5)) == ["a loss is not reported"]


def test_open_branch_is_found() -> None:
    history = make_history()
    history.journal.remove("end")
    history.amounts["seller"] = 0
    assert list_broken(history) == ["a branch does not end"]


def test_operator_must_be_able_to_end_the_pause() -> None:
    history = replace(add_tries(make_history(at=24), 2, 4), corrected=7)
    assert list_broken(history) == []
    assert list_broken(replace(history, woken=8)) == ["the pause is not ended"]


def test_stuck_order_may_take_a_tenth_of_the_time() -> None:
    assert list_broken(add_tries(make_history(at=99), 2, 4, 24, 44, 64)) == []
    assert list_broken(add_tries(make_history(at=99), 2, 4, 6, 11, 18, 25)) == ["stuck orders take too much time"]


def test_stuck_order_excuses_failures_only_during_its_tries() -> None:
    assert list_broken(add_failed_order(add_tries(make_history(at=99), 2, 4), at=2)) == []
    assert list_broken(add_failed_order(add_tries(make_history(at=99), 2, 4), at=7)) == ["unrelated orders fail"]


@pytest.mark.parametrize("fault", ["frozen", "hung"])
def test_absent_instance_may_delay_the_other_for_ten_seconds(fault: str) -> None:
    history = make_history()
    if fault == "frozen":
        history.lives[0].freezes.append(Span(10, 60))
    else:
        history.calls.append(Call("hang", 0, "reserve", 9, "hang", 10, 60, "hung"))
    assert list_broken(add_failed_order(history, at=18)) == []
    for at in 30, 40:  # the first request of each other node
        assert list_broken(add_failed_order(history, at=at)) == []
    assert list_broken(add_failed_order(history, at=21)) == ["unrelated orders fail"]
    assert list_broken(replace(history, busy=[Span(20, 24)])) == []
    history.lives[1].ready = math.inf
    assert list_broken(history) == []
