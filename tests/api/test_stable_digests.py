"""A request that another process repeats has the same digest and txid.

``stored_digests.json`` has digests that ledgers contain, keyed by PYTHONHASHSEED. If one of them changes, the retry of
a stored request is refused.
"""

import json
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from raftcoord import txid_for
from raftcoord.api.payloads import compute_digest, validate_payloads
from tests.support.new_process import NewProcess

pytestmark = [pytest.mark.real_start, pytest.mark.slow("each process needs its own hash seed")]

NUMBERS = range(1, 400, 13)
SEATS = frozenset(f"A{number}" for number in NUMBERS)
Letter = Enum("Letter", "a b c d e f g h i j k l m n o p")
Level = IntEnum("Level", "a b c d e f g h i j k l m n o p")
EQUIVALENT_DIGESTS = {"a2f8a47864d6b780": "77d434b10ce67a0a"}
"""The set of networks has two stored digests, because the hash of an IPv4Network depends on the Python version."""


class Model(pydantic.BaseModel):
    value: Any


class Struct(msgspec.Struct, frozen=True):
    value: Any


class Defaults(msgspec.Struct, omit_defaults=True):
    seats: frozenset[str] = SEATS
    extras: set[str] = set()


class Queue(pydantic.BaseModel):
    rows: deque[frozenset[str]]


@dataclass(frozen=True, slots=True)
class Row:
    value: Any
    note: str = field(default="not hashed", compare=False)


@dataclass
class Customer:
    number: int
    name: str

    def __hash__(self) -> int:
        return self.number


def digest(model: Any) -> str:
    return compute_digest(validate_payloads({"bank": model}))


def digest_sets_of_text() -> list[str]:
    values = [
        set(SEATS),
        set(Letter),
        {*SEATS, 1, 2.5},
        {seat.encode() for seat in SEATS},
        {date.fromordinal(number) for number in NUMBERS},
        {(1, seat) for seat in SEATS},
        {SEATS},
        {SEATS - {seat} for seat in SEATS},
        {"rows": [(Row(SEATS),)]},
    ]
    models = [kind(value=value) for kind in (Model, Struct) for value in values]
    nested = [Struct({Row(seat) for seat in SEATS}), Model(value=Struct(SEATS)), Queue(rows=deque([SEATS]))]
    return [digest(each) for each in (*models, *nested)]


def digest_varying_sets() -> list[str]:
    return [*digest_sets_of_text(), digest(Struct({Struct(seat) for seat in SEATS}))]


class DescendingSet(frozenset[str]):
    def __iter__(self) -> Any:
        return iter(sorted(super().__iter__(), reverse=True))


def digest_stable_sets() -> list[str]:
    values = [
        *({kind(number) for number in NUMBERS} for kind in (int, float, Decimal, timedelta)),
        set(Level),
        {UUID(int=number) for number in NUMBERS},
        {datetime.fromtimestamp(number, UTC) for number in NUMBERS},
        {(number, "") for number in NUMBERS},
        {frozenset({number, 1000}) for number in NUMBERS},
        [{"b"}, set(), "z", "a"],
    ]
    models = [kind(value=value) for kind in (Model, Struct) for value in values]
    records = [Struct({Row(number) for number in NUMBERS}), Struct({Customer(number, "a") for number in NUMBERS})]
    addresses = [
        Model(value={pydantic.HttpUrl(f"https://h{number}.example/") for number in NUMBERS}),
        *(Model(value={kind(number) for number in NUMBERS}) for kind in (IPv4Network, IPv4Interface)),
    ]
    return [digest(each) for each in (*models, *records, *addresses, Defaults(), Struct(DescendingSet("abc")))]


def derive_txid(is_from_driver: bool) -> str:
    class Int64(int):
        """The kind of integer that PyMongo and pika return."""

    kind = Int64 if is_from_driver else int
    return str(txid_for("pay", kind(1_800_000_000_000)))


def test_set_has_one_digest_in_every_process(in_new_process: NewProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    first, second = (in_new_process(digest_varying_sets) for _ in range(2))
    assert isinstance(first, list)
    assert first == second


@pytest.mark.parametrize(
    ("seed", "program"), [("random", digest_stable_sets), ("0", digest_sets_of_text), ("7", digest_sets_of_text)]
)
def test_stable_digests_are_kept(
    in_new_process: NewProcess, monkeypatch: pytest.MonkeyPatch, seed: str, program: Any
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", seed)
    stored = json.loads(Path(__file__).with_name("stored_digests.json").read_text())
    assert [EQUIVALENT_DIGESTS.get(each, each) for each in in_new_process(program)] == stored[seed]


def test_time_can_come_from_a_driver(in_new_process: NewProcess) -> None:
    txid = derive_txid(False)
    assert in_new_process(derive_txid, True) == txid
    assert in_new_process(derive_txid, False) == txid
