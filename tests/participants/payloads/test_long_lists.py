"""A long list of simple instances is read, stored and restored in bulk, with the same results as item by item."""

import cProfile
import dataclasses
import pstats
import sys
from pathlib import Path

import msgspec
import pydantic
import pytest

import raftcoord
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.payloads.typed import make_payload_reader
from raftcoord.values import rows
from tests.judges.participants.changes import long_lists

SEEDS_PER_TEST = 60


@pytest.mark.parametrize("first_seed", range(0, 6 * SEEDS_PER_TEST, SEEDS_PER_TEST))
def test_bulk_results_equal_those_of_single_items(first_seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = range(first_seed, first_seed + SEEDS_PER_TEST)
    in_bulk = {seed: long_lists.describe(seed) for seed in seeds}
    assert sum(len(each) > 1 for each in in_bulk.values()) > SEEDS_PER_TEST / 3, "most payloads must be accepted"
    monkeypatch.setattr(rows, "ROWS_MIN", sys.maxsize)
    for seed in seeds:
        assert in_bulk[seed] == long_lists.describe(seed), f"seed {seed}"


@dataclasses.dataclass
class Line:
    item: str
    price: float


@dataclasses.dataclass
class Order:
    lines: list[Line]


class ModelLine(pydantic.BaseModel):
    item: str
    price: float


class ModelOrder(pydantic.BaseModel):
    lines: list[ModelLine]


class StructLine(msgspec.Struct):
    item: str
    price: float


class StructOrder(msgspec.Struct):
    lines: list[StructLine]


@pytest.mark.parametrize("kind", [Order, ModelOrder, StructOrder])
def test_branch_calls_no_function_for_each_line(kind: type) -> None:
    count = 1000
    sent = {"lines": [{"item": f"item {number}", "price": 9.5} for number in range(count)]}
    read = make_payload_reader(kind)
    with cProfile.Profile() as profile:
        payload = read(sent)
        restored = StoredBranch.from_payload(sent).with_typed_payload(payload, read).payload(kind, read)
    assert restored == payload
    package = Path(raftcoord.__file__).parent
    calls = [
        counts[1]
        for (file, _, function), counts in pstats.Stats(profile).stats.items()  # type: ignore[attr-defined]
        if Path(file).is_relative_to(package) and function != "<lambda>"
    ]
    assert sum(calls) < count
