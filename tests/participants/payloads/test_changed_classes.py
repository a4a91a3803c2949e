"""A stored value is never dropped after a deploy or a rollback. See ``tests/judges/participants/changes``."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import msgpack
import msgspec
import pydantic
import pytest

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, ParticipantFailed
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.payloads.typed import make_payload_reader
from raftcoord.participants.steps import RemoteStep
from raftcoord.types import TxId
from raftcoord.values.typed import DoesNotFit
from tests.judges.participants.changes.judge import RIGHT, run


@pytest.mark.parametrize("seeds", [range(150), pytest.param(range(150, 3_000), marks=pytest.mark.nightly)], ids=str)
def test_generated_changes_keep_the_rules(seeds: range, tmp_path: Path) -> None:
    for seed in seeds:
        for trial in run(seed, f"sqlite:///{tmp_path}/shop.db"):
            assert trial.verdict in RIGHT, trial.description


def make_shop(directory: Path, kind: type | None, *, result: Any = None) -> Any:
    class Shop(DatabaseParticipant):
        payload = kind

        def reserve(self, connection: Any, payload: Any) -> Any:
            return result

        def confirm(self, connection: Any, payload: Any) -> None:
            pass

        cancel = confirm

    return closing(Shop("shop", f"sqlite:///{directory}/shop.db"))


Deploy = Callable[..., list[tuple[int, str]]]


@pytest.fixture
def deploy(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Deploy:
    """Reserves with the first class and confirms with the second. Returns the log's lines about the transaction."""

    def deploy(old: type | None, new: type | None, sent: Any, result: Any = None) -> list[tuple[int, str]]:
        txid = TxId.new()
        with make_shop(tmp_path, old, result=result) as shop:
            assert shop.prepare(txid, sent)
        with make_shop(tmp_path, new) as shop:
            shop.commit(txid)
        return [(each.levelno, each.getMessage()) for each in caplog.records if str(txid) in each.getMessage()]

    return deploy


@dataclass
class Charge:
    cents: int


WithTip = make_dataclass("Charge", [("cents", int), ("tip", int, 0)])


@dataclass
class Computed:
    cents: int

    def __post_init__(self) -> None:
        self.total = 2 * self.cents


def test_attributes_that_were_never_fields_are_not_reported(deploy: Deploy) -> None:
    result = Charge(1)
    result.receipt = "R1"
    assert deploy(Computed, Computed, {"cents": 1}, result) == []


@dataclass
class Item:
    cents: int


@dataclass
class Basket:
    lines: list[Item]

    def __post_init__(self) -> None:
        for position, line in enumerate(self.lines, 1):
            line.position = position


class Receipt(pydantic.BaseModel):
    number: int


def test_attributes_that_other_code_has_set_are_not_reported(deploy: Deploy) -> None:
    result = Receipt(number=1).model_copy(update={"trace": "t1"})
    assert deploy(Basket, Basket, {"lines": [{"cents": 1}]}, result) == []


def define_quote(expired: list[bool], **private: Any) -> type:
    def check(cls: type, cents: int) -> int:
        if expired.pop():
            raise ValueError("the quote has expired")
        return cents

    namespace = {"__annotations__": {"cents": int}, "check": pydantic.field_validator("cents")(check), **private}
    return type("Quote", (pydantic.BaseModel,), {"model_config": {"extra": "forbid"}, **namespace})


def test_unset_private_attribute_does_not_stop_an_expired_quote(deploy: Deploy) -> None:
    quote = define_quote([True, True, True, True, False], _row=pydantic.PrivateAttr())
    assert deploy(quote, quote, {"cents": 1}) == []


def test_new_private_attribute_of_an_expired_quote_waits(deploy: Deploy) -> None:
    new = define_quote([True] * 4, _total=pydantic.PrivateAttr(0))
    with pytest.raises(ParticipantFailed, match=r"the new Quote\._total cannot be computed"):
        deploy(define_quote([False]), new, {"cents": 1})


@pytest.mark.parametrize("is_root_model", [False, True])
def test_value_below_an_alias_still_waits_with_slots(deploy: Deploy, is_root_model: bool) -> None:
    def define(*fields: Any) -> type:
        lines = list[make_dataclass("Line", fields, slots=True)]
        kind = pydantic.RootModel[lines] if is_root_model else lines
        return pydantic.create_model(
            "Order", __config__={"extra": "forbid"}, lines=(kind, pydantic.Field(alias="items"))
        )

    with pytest.raises(ParticipantFailed, match=r"no longer matches its class .*is_discounted"):
        deploy(define(("is_discounted", bool, True)), define(), {"items": [{"is_discounted": False}]})


def test_generated_default_waits(deploy: Deploy) -> None:
    old = make_dataclass("Charge", [("cents", int), ("id", UUID, field(default_factory=uuid4))])
    with pytest.raises(ParticipantFailed, match="Charge has no field 'id'"):
        deploy(old, Charge, {"cents": 1})


def test_field_that_the_class_has_set_to_zero_waits(deploy: Deploy) -> None:
    namespace = {"__post_init__": lambda self: setattr(self, "fee", 0)}
    old = make_dataclass("Charge", [("cents", int), ("fee", int, 30)], namespace=namespace)
    with pytest.raises(ParticipantFailed, match="Charge has no field 'fee'"):
        deploy(old, Charge, {"cents": 1})


def test_empty_list_that_nobody_sent_is_left_out(deploy: Deploy) -> None:
    old = make_dataclass("Charge", [("cents", int), ("tags", list[str], field(default_factory=list))])
    assert deploy(old, Charge, {"cents": 1}) == []


def test_extras_wait_for_a_class_that_can_hold_them(deploy: Deploy) -> None:
    old = pydantic.create_model("Charge", __config__={"extra": "allow"}, cents=(int, ...))
    with pytest.raises(ParticipantFailed, match="no place for the stored extra fields"):
        deploy(old, Charge, {"cents": 1, "tip": 2})


def test_field_that_was_sent_under_an_alias_waits(deploy: Deploy) -> None:
    class Old(pydantic.BaseModel, extra="forbid"):
        is_gift: bool = pydantic.Field(True, alias="present")

    class New(pydantic.BaseModel, extra="forbid"):
        pass

    with pytest.raises(ParticipantFailed, match="New has no field 'is_gift'"):
        deploy(Old, New, {"present": True})


def test_struct_that_ignores_a_renamed_field_still_waits(deploy: Deploy) -> None:
    def define(*fields: Any) -> type:
        line = msgspec.defstruct("Line", fields, rename="camel")
        return msgspec.defstruct("Order", [("order_lines", list[line])], rename="camel", forbid_unknown_fields=True)

    with pytest.raises(ParticipantFailed, match="Line has no field 'gift_note'"):
        deploy(define(("gift_note", str, "")), define(), {"orderLines": [{}, {"giftNote": "hello"}]})


def test_waiting_branch_finishes_when_its_field_returns(tmp_path: Path) -> None:
    txid = TxId.new()
    with make_shop(tmp_path, WithTip) as shop:
        shop.prepare(txid, {"cents": 1, "tip": 2})
    with make_shop(tmp_path, Charge) as shop, pytest.raises(ParticipantFailed, match="declare and handle the field"):
        shop.abort(txid)
    with make_shop(tmp_path, WithTip) as shop:
        assert list(shop.prepared()) == [txid]
        shop.abort(txid)
        assert list(shop.prepared()) == []


def store_without_defaults(sent: Any, attributes: dict[str, Any]) -> StoredBranch:
    """Return a row whose snapshot ends after the attributes."""
    snapshot = msgpack.packb(["instance", "shop:Charge", attributes]).hex()
    return StoredBranch.from_payload(sent)._replace(typed_payload=snapshot)


def test_row_without_its_defaults_loses_only_an_empty_field_that_nobody_sent() -> None:
    read = make_payload_reader(Charge)
    assert store_without_defaults({"cents": 1}, {"cents": 1, "tip": 0}).payload(Charge, read) == Charge(1)
    for sent, tip in (({"tip": 0}, 0), ({}, 30)):
        with pytest.raises(DoesNotFit, match="no field 'tip'"):
            store_without_defaults({"cents": 1, **sent}, {"cents": 1, "tip": tip}).payload(Charge, read)


def test_row_with_a_field_that_reserve_never_received_finishes(tmp_path: Path) -> None:
    stored = store_without_defaults({"cents": 1, "ignored": 2}, {"cents": 1})
    with make_shop(tmp_path, msgspec.defstruct("Charge", [("cents", int)])) as shop:
        assert shop._stored_arguments(Commit(TxId.new()), stored)[0].cents == 1


def test_undo_of_a_remote_step_waits_for_the_field(tmp_path: Path) -> None:
    def make_step(kind: type) -> Any:
        methods = {"do": lambda self, txid, payload: None, "undo": lambda self, txid, payload, result: None}
        return closing(type("Pay", (RemoteStep,), {"payload": kind, **methods})("pay", f"sqlite:///{tmp_path}/pay.db"))

    txid = TxId.new()
    with make_step(WithTip) as step:
        step.prepare(txid, {"cents": 1, "tip": 2})
    with make_step(Charge) as step, pytest.raises(ParticipantFailed, match=r"no field 'tip'.* undo was not called"):
        step.abort(txid)
