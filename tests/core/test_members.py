"""Valid and invalid membership changes, and the membership codec."""

from typing import Any

import msgpack
import pytest

from raftcoord import limits
from raftcoord.core.tables.members import (
    Member,
    Members,
    decode,
    encode,
    format_members,
    from_list,
    is_valid_successor,
    make_initial_members,
    to_list,
)
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.types import NodeName


def name(number: int) -> NodeName:
    return NodeName(f"n{number}")


def data(number: int) -> str:
    return f"{number:032x}"


def of(count: int) -> Members:
    return make_initial_members(
        {name(n): (n, data(n), f"h{n}:1", f"h{n}:2") for n in range(1, count + 1)}
    ).with_new_epoch()


@pytest.mark.parametrize("count", [0, 2, 4, 6, 8])
def test_bootstrap_rejects_invalid_node_count(count: int) -> None:
    with pytest.raises(ConfigError, match=f"cannot be created with {count} nodes"):
        of(count)


def test_member_ids_are_never_reused() -> None:
    three = of(3)
    assert (three.voters, three.next_id) == ({1, 2, 3}, 4)
    four = three.with_learner(name(4), data(4), "", "").without_member(name(4)).with_learner(name(4), data(5), "", "")
    assert [member.id for member in four.members] == [1, 2, 3, 5]
    replaced = three.with_member_replaced(name(2), data(9), "", "")
    assert (replaced.find_by_name("n2"), replaced.voters) == (Member(4, name(2), data(9), False, "", ""), {1, 3})


def test_only_single_step_changes_are_valid() -> None:
    three = of(3)
    added = three.with_learner(name(4), data(4), "", "")
    steps = [
        (three, three.with_new_epoch()),
        (three, added),
        (added, added.with_learner_promoted()),
        (added, added.without_member(name(4))),
        (three, three.without_member(name(3))),
        (three, three.with_member_replaced(name(3), data(4), "", "")),
    ]
    for before, after in steps:
        assert is_valid_successor(before, after)
        assert not is_valid_successor(after, before)
        assert not is_valid_successor(before, after.with_new_epoch()), "an epoch is left out"
    two_less = three.without_member(name(3)).without_member(name(2))._replace(epoch=three.epoch + 1)
    assert not is_valid_successor(three, two_less)
    assert not is_valid_successor(three, added.with_learner_promoted()._replace(epoch=three.epoch + 1)), (
        "a new voter that never caught up"
    )
    assert not is_valid_successor(three, three._replace(epoch=three.epoch + 1, next_id=9))
    demoted = tuple(m._replace(voter=m.id != 3) for m in three.members)
    assert not is_valid_successor(three, three._replace(epoch=three.epoch + 1, members=demoted))


def test_invalid_membership_steps_are_refused() -> None:
    three = of(3)
    four = three.with_learner(name(4), data(4), "", "")
    for step, why in (
        (lambda: three.with_learner(name(3), data(4), "", ""), "n3 is a member already"),
        (lambda: three.with_learner(name(4), data(3), "", ""), "belongs to another member"),
        (lambda: four.with_learner(name(5), data(5), "", ""), "n4 is still catching up"),
        (lambda: three.without_member(name(9)), "n9 is not a member; the members are n1, n2, n3"),
        (lambda: of(1).without_member(name(1)), "the only voter"),
        (lambda: three.with_learner_promoted(), "no learner"),
        (lambda: of(7).with_learner(name(8), data(8), "", ""), "at most 7 are allowed"),
    ):
        with pytest.raises(LocalProtocolError, match=why):
            step()


def test_membership_history_is_bounded() -> None:
    members = of(3)
    for number in range(limits.MEMBERS_PAST_MAX):
        members = members.with_learner(name(4), data(10 + number), "", "").without_member(name(4))
    assert members.past[-1] == (*of(3).names, name(4))
    assert len(members.past) == limits.MEMBERS_PAST_MAX
    assert of(3).with_member_replaced(name(3), data(9), "", "").past == (), "the names are the same"


def test_membership_round_trips() -> None:
    members = of(3).with_learner(name(4), data(4), "h4:1", "h4:2")
    assert decode(encode(members)) == from_list(to_list(members)) == members
    assert format_members(members) == "n1, n2, n3, n4 (learner)"


def _with(at: int, value: Any) -> list[Any]:
    lists = to_list(of(3))
    lists[at] = value
    return lists


ROWS = to_list(of(3))[3]


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        _with(0, 2),
        _with(1, 0),
        _with(1, limits.MEMBERS_NUMBER_MAX + 1),
        _with(2, 3),
        _with(3, []),
        _with(3, [*ROWS, ROWS[0]]),
        _with(3, [[*row[:3], False, *row[4:]] for row in ROWS]),
        _with(3, [["1", *row[1:]] for row in ROWS]),
        _with(3, [[row[0], "N 1", *row[2:]] for row in ROWS]),
        _with(3, [[*row[:2], "xyz", *row[3:]] for row in ROWS]),
        _with(3, [[*row[:4], "h" * (limits.ADDRESS_LENGTH_MAX + 1), row[5]] for row in ROWS]),
        _with(4, [["n1"]] * (limits.MEMBERS_PAST_MAX + 1)),
        _with(4, [["N 1"]]),
    ],
)
def test_malformed_member_set_decodes_to_none(value: Any) -> None:
    assert from_list(value) is None
    assert decode(msgpack.packb(value)) is None


def test_invalid_messagepack_decodes_to_none() -> None:
    assert decode(b"\xc1") is None
