"""A large payload keeps its generated values without a look at the state of every other value."""

from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any
from uuid import uuid4

from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.payloads.typed import make_payload_reader
from tests.support.new_process import NewProcess

EXAMINED: set[Fraction] = set()


class Share(Fraction):
    def __reduce__(self) -> Any:
        EXAMINED.add(self)
        return super().__reduce__()


@dataclass
class Order:
    shares: Any = field(default_factory=lambda: [*map(Share, range(500)), Share(uuid4().int)])


def store_and_restore() -> dict[str, bool]:
    read = make_payload_reader(Order)
    stored = StoredBranch.from_payload({}).with_typed_payload(first := read({}), read)
    return {"equal": stored.payload(Order, read) == first, "examines all": len(EXAMINED) > 100}


def test_few_constant_values_are_examined(in_new_process: NewProcess) -> None:
    assert in_new_process(store_and_restore) == {"equal": True, "examines all": False}
