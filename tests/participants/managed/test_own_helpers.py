"""A subclass's helpers can have ordinary private names, which must not replace those of raftcoord's base classes."""

import inspect
import re

import pytest

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.mongodb import MongoParticipant
from raftcoord.participants.redis import RedisParticipant
from raftcoord.participants.steps import DatabaseStep, RemoteStep

ORDINARY_NAMES = frozenset(
    {
        *("_abort", "_begin", "_cancel", "_commit", "_confirm", "_connect", "_execute", "_reserve", "_rollback"),
        *("_cache", "_chain", "_client", "_connection", "_db", "_durability", "_lock", "_log", "_reconnects"),
        *("_check", "_check_payload", "_parse_payload", "_validate", "_validate_payload", "_verify_history"),
        *("_end_request", "_get_history", "_get_records", "_identify", "_read_again", "_waiting_since"),
    }
)


@pytest.mark.parametrize(
    "kind", [Participant, DatabaseParticipant, DatabaseStep, RemoteStep, RedisParticipant, MongoParticipant]
)
def test_base_class_leaves_ordinary_names_to_its_subclasses(kind: type) -> None:
    sources = [inspect.getsource(base) for base in kind.__mro__ if base.__module__.startswith("raftcoord.")]
    assigned = re.findall(r"self\.(\w+)(?::[^=\n]+)? = ", "".join(sources))
    assert ORDINARY_NAMES.intersection([*dir(kind), *assigned]) == set()
