"""A long list of simple instances is read, stored and restored in bulk, with the same results as item by item."""

import cProfile
import dataclasses
import pstats
import sys
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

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


def count_calls_of_branch(kind: type, sent: Any) -> int:
    """Return the Python calls that store and restore a payload, except those of its classes' own methods."""
    read = make_payload_reader(kind)

    def run_branch() -> None:
        payload = read(sent)
        text = StoredBranch.from_payload(sent).with_typed_payload(payload, read).text
        assert StoredBranch.parse(text).payload(kind, read) == payload

    run_branch()  # the first branch inspects the classes
    with cProfile.Profile() as profile:
        run_branch()
    profiled = pstats.Stats(profile).stats.items()  # type: ignore[attr-defined]
    own_methods = ("__init__", "__eq__", "__setstate__", "<lambda>")
    return sum(counts[1] for (file, _, function), counts in profiled if file != "~" and function not in own_methods)


@pytest.mark.parametrize("count", [1, rows.ROWS_MIN])
def test_struct_is_restored_without_validating_it_again(count: int) -> None:
    """A later class that refuses the payload must not keep its branch prepared, as with dataclasses and models."""
    sent = {"lines": [{"item": "tea", "price": 9.5}] * count}
    read = make_payload_reader(StructOrder)
    stored = StoredBranch.from_payload(sent).with_typed_payload(read(sent), read)
    stricter = msgspec.defstruct("StructOrder", [("lines", Annotated[list[StructLine], msgspec.Meta(max_length=0)])])
    assert stored.payload(stricter, make_payload_reader(stricter)).lines == read(sent).lines


@pytest.mark.parametrize("kind", [Line, ModelLine, StructLine])
def test_small_payload_takes_few_calls(kind: type) -> None:
    assert count_calls_of_branch(kind, {"item": "tea", "price": 9.5}) < 50


@pytest.mark.parametrize("kind", [Order, ModelOrder, StructOrder])
def test_branch_calls_no_function_for_each_line(kind: type) -> None:
    lines = [{"item": f"item {number}", "price": 9.5} for number in range(1000)]
    assert count_calls_of_branch(kind, {"lines": lines}) < len(lines)
