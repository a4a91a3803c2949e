"""Only a reference that the caller has declared is replaced. Data that looks like one is passed on, or refused."""

import copy
import dataclasses
from collections.abc import Callable
from enum import Enum
from typing import Any

import msgspec
import pydantic
import pytest

from raftcoord import LocalProtocolError, TxId, fencing_token, limits, result
from raftcoord.api import operations
from raftcoord.api.payloads import (
    build_step_payload,
    insert_references,
    substitute_fencing_token,
    validate_payload,
    validate_payloads,
    validate_result,
    validate_steps,
)
from raftcoord.core.protocols.results import LOCK
from raftcoord.node.http.as_json import build_request

PRICE = {"$result": "stock.price"}
TOKEN = {"$lock": "token"}


@dataclasses.dataclass
class Order:
    note: Any


class Model(pydantic.BaseModel):
    note: Any


class Struct(msgspec.Struct):
    note: Any


CONTAINERS: dict[str, Callable[[Any], Any]] = {
    "whole payload": lambda value: value,
    "dict and tuple": lambda value: {"notes": [(1, value)]},
    "dataclass": Order,
    "asdict": lambda value: dataclasses.asdict(Order(value)),
    "model": lambda value: Model(note=value),
    "model_dump": lambda value: Model(note=value).model_dump(),
    "struct": Struct,
    "nested": lambda value: Model(note=[Struct(Order(value))]),
    "copy": lambda value: copy.deepcopy([value]),
}
in_each_container = pytest.mark.parametrize("wrap", CONTAINERS.values(), ids=CONTAINERS)


@in_each_container
def test_reference_is_replaced(wrap: Callable[[Any], Any]) -> None:
    def received(payload: Any) -> Any:
        return msgspec.msgpack.encode(validate_payload(payload))

    steps = validate_steps({"stock": 1, "orders": wrap(result("stock.price"))})
    assert received(steps["orders"]) == received(wrap(PRICE))
    assert received(build_step_payload("orders", steps["orders"], {"stock": {"price": 310}})) == received(wrap(310))
    payloads = validate_payloads({"orders": wrap(fencing_token())}, LOCK)
    assert received(payloads["orders"]) == received(wrap(TOKEN))
    assert received(substitute_fencing_token(payloads["orders"], 7)) == received(wrap(7))


@in_each_container
def test_data_that_a_node_would_replace_is_refused(wrap: Callable[[Any], Any]) -> None:
    for data in (PRICE, {**PRICE, "other": 1}, {"$result": 7}, {Enum("Key", {"A": "$result"}).A: "stock"}):
        with pytest.raises(LocalProtocolError, match=r"'orders' contains the key '\$result'.* raftcoord\.result\("):
            validate_steps({"stock": 1, "orders": wrap(data)})
    with pytest.raises(LocalProtocolError, match=r"'orders' contains \{'\$lock'.* raftcoord\.fencing_token"):
        validate_payloads({"orders": wrap(TOKEN)}, LOCK)


@in_each_container
@pytest.mark.parametrize(
    ("validate", "reference", "allowed_in"),
    [
        (lambda value: validate_payloads({"a": value}), result("a"), "a saga"),
        (lambda value: validate_payloads({"a": value}, LOCK), result("a"), "a saga"),
        (lambda value: validate_result(value, "a"), result("a"), "a saga"),
        (validate_payload, result("a"), "a saga"),
        (validate_payload, fencing_token(), "a transaction with locks"),
        (lambda value: validate_payloads({"a": value}), fencing_token(), "a transaction with locks"),
        (lambda value: validate_steps({"a": value}), fencing_token(), "a transaction with locks"),
    ],
)
def test_reference_that_nothing_would_replace_is_refused(
    wrap: Callable[[Any], Any], validate: Callable[[Any], Any], reference: Any, allowed_in: str
) -> None:
    with pytest.raises(LocalProtocolError, match=f"only a payload of {allowed_in} can have"):
        validate(wrap(reference))


def test_data_that_no_node_replaces_is_passed_on() -> None:
    plain = [PRICE, TOKEN]
    assert validate_payloads({"a": plain})["a"] is plain
    assert validate_steps({"a": [TOKEN, "$result"]}) == {"a": [TOKEN, "$result"]}
    others = [PRICE, {"$lock": "door"}, {**TOKEN, "other": 1}]
    assert substitute_fencing_token(validate_payloads({"a": others}, LOCK)["a"], 7) == others


def test_inserted_result_is_not_searched_for_references() -> None:
    results = {"stock": {"price": 310}, "cart": {"note": PRICE}}
    steps = validate_steps({"stock": 1, "cart": 2, "orders": [result("cart.note"), result("cart")]})
    assert build_step_payload("orders", steps["orders"], results) == [PRICE, {"note": PRICE}]


def test_reference_cannot_be_formatted_into_a_string() -> None:
    with pytest.raises(TypeError, match="send it in its own field"):
        validate_steps({"stock": 1, "orders": f"it costs {result('stock.price')}"})


def test_reference_counts_as_a_level_of_nesting() -> None:
    payload = result("a")
    for _ in range(limits.PAYLOAD_NESTING_MAX - 1):
        payload = [payload]
    assert validate_steps(insert_references([{"a": 1}, {"b": payload}], {}))
    with pytest.raises(LocalProtocolError, match="nested deeper"):
        validate_steps({"a": 1, "b": [payload]})


@pytest.mark.parametrize(
    ("payload", "pointer", "sent"),
    [
        (None, "/orders", PRICE),
        ({"item": "tea"}, "/orders/cents", {"item": "tea", "cents": PRICE}),
        ({"cents": None}, "/orders/cents", {"cents": PRICE}),
        ([1, {"0": [None]}], "/orders/1/0/0", [1, {"0": [PRICE]}]),
        ({}, "/orders/a.b~1c~01", {"a.b/c~1": PRICE}),
    ],
)
def test_json_declares_a_reference_next_to_the_steps(payload: Any, pointer: str, sent: Any) -> None:
    given = {"txid": TxId.new(), "steps": [{"stock": 1}, {"orders": payload}], "references": {pointer: "stock.price"}}
    for _ in range(2):  # a node that stops builds the request again
        assert build_request(operations.SAGA, given).steps == {"stock": 1, "orders": sent}


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"references": []}, "must be an object"),
        ({"references": {"/orders/cents": 7}}, "must be an object"),
        ({"references": {"": "stock"}}, "begin it with a slash"),
        ({"references": {"orders/cents": "stock"}}, "begin it with a slash"),
        ({"references": {"/nobody": "stock"}}, "a participant of this request"),
        ({"references": {"/orders/absent/cents": "stock"}}, "no object or list item for 'absent'"),
        ({"references": {"/orders/lines/1": "stock"}}, "no object or list item for '1'"),
        ({"references": {"/orders/lines/-1": "stock"}}, "no object or list item for '-1'"),
        ({"references": {"/orders/a": "stock", "/orders/a/b": "stock"}}, "no object or list item for 'a'"),
        ({"references": {"/orders/lines/0": "stock"}}, "has a value there"),
        ({"references": {"/orders/$result": "stock"}}, "reserved in a saga"),
        ({"references": {"/orders/cents": "orders.total"}}, "not a result of an earlier step"),
        ({"references": {"/orders/cents": "stock/cents"}}, "write STEP.FIELD, where STEP is one of: stock"),
        ({"references": {"/orders/cents": "fencing_token"}}, "a transaction with locks"),
        ({"references": {}, "steps": {"stock": 1}}, "an object has no order"),
        ({"references": {}, "steps": 7}, "is not a mapping"),
        ({"refrences": {}}, "references"),
    ],
)
def test_invalid_declaration_is_refused(changes: dict[str, Any], why: str) -> None:
    given = {"txid": TxId.new(), "steps": [{"stock": 1}, {"orders": {"lines": [0]}}], **changes}
    with pytest.raises(LocalProtocolError, match=why):
        build_request(operations.SAGA, given)


def test_json_declares_the_fencing_token_only_with_locks() -> None:
    def build(payload: Any, **others: Any) -> Any:
        return build_request(operations.SUBMIT, {"txid": TxId.new(), "branches": {"a": payload}, **others}).payloads

    references = {"/a/token": "fencing_token"}
    assert build({}, references=references, locks=["x"]) == {"a": {"token": TOKEN}}
    assert build([TOKEN, PRICE], references=None, locks=[]) == {"a": [TOKEN, PRICE]}
    with pytest.raises(LocalProtocolError, match=r"refers to the fencing token.* add `locks`"):
        build({}, references=references)
    with pytest.raises(LocalProtocolError, match='"/a/FIELD": "fencing_token"'):
        build([TOKEN], locks=["x"])
