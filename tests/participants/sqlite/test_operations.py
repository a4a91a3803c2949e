"""The payload of the SQLite participant: results, refusals and their reasons."""

from typing import Any

import pytest

from raftcoord import limits
from raftcoord.participants.sqlite.operations import AMOUNT_MAX, AMOUNT_MIN, PayloadRefused, evaluate, parse

ACCOUNTS = {"alice": 100, "bob": 0}


def run(*operations: Any) -> dict[str, int | None]:
    return evaluate(parse(list(operations)), ACCOUNTS.get)


def refusal_of(*operations: Any) -> str:
    with pytest.raises(PayloadRefused) as caught:
        run(*operations)
    return str(caught.value)


def add(key: str, amount: object, **more: object) -> dict[str, object]:
    return {"op": "add", "key": key, "amount": amount, **more}


def put(key: object, amount: object) -> dict[str, object]:
    return {"op": "set", "key": key, "amount": amount}


def expect(key: str, amount: object) -> dict[str, object]:
    return {"op": "expect", "key": key, "amount": amount}


DELETE_ALICE = {"op": "delete", "key": "alice"}


def test_add_enforces_minimum() -> None:
    assert run(add("alice", -100, min=0)) == {"alice": 0}
    assert (
        refusal_of(add("alice", -101, min=0))
        == "account 'alice' has a balance of 100; adding -101 would leave -1, but the minimum is 0"
    )


def test_add_without_minimum_allows_overdraft() -> None:
    assert run(add("alice", -101)) == {"alice": -1}


def test_only_set_operation_creates_account() -> None:
    assert run(put("carol", 5)) == {"carol": 5}
    assert (
        refusal_of(add("carol", 5))
        == "account 'carol' does not exist; create it with the operation 'set' before you use 'add'"
    )
    assert refusal_of({"op": "delete", "key": "carol"}).startswith("account 'carol' does not exist; create it")


def test_operations_see_earlier_writes() -> None:
    assert run(add("alice", 1), add("alice", 2), expect("alice", 103)) == {"alice": 103}
    assert run(put("carol", 1), add("carol", 2)) == {"carol": 3}
    assert run(DELETE_ALICE, expect("alice", None)) == {"alice": None}
    assert run(DELETE_ALICE, put("alice", 7)) == {"alice": 7}
    assert "does not exist" in refusal_of(DELETE_ALICE, add("alice", 1))
    assert "would leave -1" in refusal_of(add("alice", -100, min=0), add("alice", -1, min=0))


def test_minimum_applies_only_to_its_own_operation() -> None:
    assert run(add("alice", -100, min=0), add("alice", -1)) == {"alice": -1}


def test_failed_expect_reports_both_amounts() -> None:
    assert refusal_of(expect("alice", 99)) == "account 'alice' has 100, 99 was expected"
    assert refusal_of(expect("carol", 5)) == "account 'carol' does not exist, 5 was expected"
    assert refusal_of(expect("alice", None)) == "account 'alice' has 100, should not exist"


def test_expect_operation_writes_nothing() -> None:
    assert run(expect("alice", 100), expect("carol", None)) == {}


@pytest.mark.parametrize("amount", [True, False, 1.0, 0.5, "5", None, [], float("nan")])
def test_non_integer_amount_is_refused(amount: object) -> None:
    assert "use whole cents" in refusal_of(add("alice", amount))
    assert "use whole cents" in refusal_of(add("alice", 1, min=amount))
    if amount is not None:
        assert "use whole cents" in refusal_of(expect("alice", amount))


def test_amounts_are_limited_to_64_bits() -> None:
    assert run(put("x", AMOUNT_MAX), put("y", AMOUNT_MIN)) == {"x": AMOUNT_MAX, "y": AMOUNT_MIN}
    assert "is outside" in refusal_of(put("x", AMOUNT_MAX + 1))
    assert "is outside" in refusal_of(put("x", AMOUNT_MIN - 1))


def test_sums_are_limited_to_64_bits() -> None:
    assert run(add("alice", AMOUNT_MAX - 100)) == {"alice": AMOUNT_MAX}
    assert "outside the range" in refusal_of(add("alice", AMOUNT_MAX - 99))
    assert run(add("bob", AMOUNT_MIN)) == {"bob": AMOUNT_MIN}
    assert "outside the range" in refusal_of(add("bob", AMOUNT_MIN), add("bob", -1))


@pytest.mark.parametrize("payload", [None, 5, "add", b"add", {}, {"op": "add"}, True])
def test_non_list_payload_is_refused(payload: object) -> None:
    with pytest.raises(PayloadRefused, match=r"must be a list of operations such as \[\{"):
        parse(payload)


def test_empty_payload_is_refused() -> None:
    with pytest.raises(PayloadRefused, match="leave this participant out"):
        parse([])


@pytest.mark.parametrize(
    ("operation", "words"),
    [
        ("add", "operation 1 must be a map"),
        ({}, "the key 'op' is missing; 'op' must be one of add, set, delete, expect"),
        ({"op": "move", "key": "alice"}, "unknown op 'move'; 'op' must be one of add"),
        ({"op": ["add"]}, "unknown op ['add']"),
        ({"op": "add", "key": "alice"}, "operation 1 (add): the key 'amount' is missing"),
        ({"op": "add", "amount": 1}, "operation 1 (add): the key 'key' is missing"),
        ({"op": "expect", "key": "alice"}, "operation 1 (expect): the key 'amount' is missing"),
        ({"op": "delete", "key": "a", "amount": 1}, "unknown key 'amount'; the valid keys for delete are key, op"),
        (
            {"op": "add", "key": "a", "amount": 1, "mni": 0},
            "unknown key 'mni'; the valid keys for add are amount, key, min, op",
        ),
        (
            {"op": "set", "key": "a", "amount": 1, "min": 0},
            "unknown key 'min'; the valid keys for set are amount, key, op",
        ),
        ({"op": "set", "key": 7, "amount": 1}, "7 is not an account key"),
        ({"op": "set", "key": "", "amount": 1}, "'' is not an account key"),
        ({"op": "set", "key": "a\nb", "amount": 1}, "is not an account key"),
        ({"op": "set", "key": "\ud800", "amount": 1}, "is not an account key"),
    ],
)
def test_malformed_operation_is_refused_with_reason(operation: object, words: str) -> None:
    assert words in refusal_of(operation)


def test_key_length_is_limited() -> None:
    longest = "k" * limits.ACCOUNT_KEY_LENGTH_MAX
    assert run(put(longest, 1)) == {longest: 1}
    assert "is not an account key" in refusal_of(put(longest + "k", 1))


def test_operation_count_is_limited() -> None:
    most = [add("alice", 1)] * limits.OPERATIONS_MAX
    assert run(*most) == {"alice": 100 + limits.OPERATIONS_MAX}
    assert f"the limit is {limits.OPERATIONS_MAX}" in refusal_of(*most, add("alice", 1))
