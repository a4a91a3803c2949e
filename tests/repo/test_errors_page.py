"""The manual's table of exceptions matches those that ``raftcoord`` exports."""

import re

import raftcoord
from tests.support.pages import table_rows

BASE_CLASSES = {"RaftcoordError", "ProtocolError"}
"""These are never raised themselves, so they have no row."""


def list_documented() -> set[str]:
    return {name for cell, *_ in table_rows("exception", "meaning") for name in re.findall(r"`(\w+)`", cell)}


def test_table_has_exactly_the_exported_exceptions() -> None:
    exported = {name: getattr(raftcoord, name) for name in raftcoord.__all__}
    exceptions = {name for name, value in exported.items() if isinstance(value, type) and issubclass(value, Exception)}
    assert list_documented() == exceptions - BASE_CLASSES


def test_only_refused_is_not_a_raftcoord_error() -> None:
    others = {name for name in list_documented() if not issubclass(getattr(raftcoord, name), raftcoord.RaftcoordError)}
    assert others == {"Refused"}
