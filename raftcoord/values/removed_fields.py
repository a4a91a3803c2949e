"""Judges the stored fields of a branch that their classes no longer have, after a deploy or a rollback.

    a given value    The caller has sent it, or ``reserve`` has returned it. The branch is finished with an error in the
                     log. If the class has no place for the value, as with slots, the branch waits instead.
    a default        The branch is finished. Unless the default is empty, a warning is logged.

An ordinary dataclass or model does not wait, because the rollback of a harmless field must finish its branches.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from typing import Any, Final

from raftcoord.types import Payload, TxId
from raftcoord.values.snapshots import RemovedField, refuse_if_unrestorable

_log: Final = logging.getLogger("raftcoord.participants")
_EMPTY_COLLECTIONS: Final = (["dict"], ["frozenset"], ["list"], ["set"], ["tuple"])


class RemovedFields:
    """Collects the removed fields of one branch, while its payload and result are restored."""

    def __init__(self) -> None:
        self._given: set[str] = set()
        self._defaults: set[str] = set()
        self.uncomputed: set[str] = set()
        """See ``Restorer.uncomputed``."""

    def watch_payload(self, state: list[Any], read_sent: Callable[[], Payload]) -> Callable[[RemovedField], None]:
        """Return the ``on_removed`` of a Restorer for the payload that has the stored ``state``."""
        find_sent = cache(lambda: set(_find_sent(["instance", "", *state], read_sent())))
        return lambda field: self._add(field, lambda: (id(field.state[0]), field.name) in find_sent())

    def add_from_result(self, field: RemovedField) -> None:
        """The ``on_removed`` of a Restorer for the result."""
        self._add(field, lambda: True)

    def _add(self, field: RemovedField, is_given: Callable[[], bool]) -> None:
        path = f"{field.kind.__name__}.{field.name}"
        # A model's snapshot lists the fields that were set. A dataclass result with other attributes lists its fields.
        listed = field.state[2] if field.state[2:] else []
        computed = field.state[4] if field.state[4:] else []
        if field.name in computed:
            refuse_if_unrestorable(field)
        elif field.name in listed if listed else is_given():
            refuse_if_unrestorable(field)
            self._given.add(path)
        elif not _is_empty(field.state[0][field.name]) and (field.is_unrestorable or not _may_be_computed(field)):
            self._defaults.add(path)

    def report(self, txid: TxId, function: str) -> None:
        """Log the fields that ``function`` does not handle. Their values are omitted, because they may be secret."""
        if self._given:
            _log_once(
                logging.ERROR,
                f"transaction {txid}: {function} runs without the stored {', '.join(sorted(self._given))}, which the "
                "class no longer has. If the first phase used that value, correct this transaction's data",
            )
        if self.uncomputed:
            _log_once(
                logging.ERROR,
                f"transaction {txid}: {function} receives the default of the new {', '.join(sorted(self.uncomputed))}, "
                "because the class refuses the payload. If the class computes it, correct this transaction's data",
            )
        if self._defaults:
            _log_once(
                logging.WARNING,
                f"transaction {txid}: {function} runs without the stored default of "
                f"{', '.join(sorted(self._defaults))}, which the class no longer has. If the first phase used that "
                "default, correct this transaction's data",
            )


@lru_cache(maxsize=2048)
def _log_once(level: int, message: str) -> None:
    """Log a line once, although a failing function is retried. A rate limit would omit other transactions."""
    _log.log(level, "%s", message)


def _is_empty(snapshot: Payload) -> bool:
    return not snapshot or snapshot in _EMPTY_COLLECTIONS


def _may_be_computed(field: RemovedField) -> bool:
    """Return whether the attribute may never have been a field, for a row that does not list the computed ones."""
    return field.name.startswith("_") or hasattr(field.kind, "__post_init__") or hasattr(field.kind, field.name)


def _find_sent(snapshot: Payload, sent: Payload) -> Iterator[tuple[int, str]]:
    """Yield each attribute that has a counterpart in ``sent``, as the id of its instance's attributes and its name."""
    match snapshot, sent:
        case ["instance", _, dict(attributes), *_], _:
            for name, value in _pair_attributes(attributes, sent):
                yield id(attributes), name
                yield from _find_sent(attributes[name], value)
        case ["dict", *items], dict():
            for (_, inner), value in zip(items, sent.values(), strict=False):
                yield from _find_sent(inner, value)
        case [_, *items], list():
            for inner, value in zip(items, sent, strict=False):
                yield from _find_sent(inner, value)


def _pair_attributes(attributes: dict[str, Payload], sent: Payload) -> Iterator[tuple[str, Payload]]:
    """Yield the name of each attribute that may have been sent, with the value that may have been sent for it."""
    if list(attributes) == ["root"]:  # pydantic's RootModel is sent as its content
        yield "root", sent
    if isinstance(sent, list):  # a named tuple
        yield from zip(attributes, sent, strict=False)
    if not isinstance(sent, dict):
        return
    values = {_normalize(key): value for key, value in sent.items()}
    known = set(map(_normalize, attributes))
    aliased = [value for key, value in values.items() if key not in known]
    for name, stored in attributes.items():
        if _normalize(name) in values:
            yield name, values[_normalize(name)]
        else:  # an alias cannot be traced, but a scalar is stored as it was sent
            yield from ((name, value) for value in aliased if isinstance(stored, list) or stored == value)


def _normalize(name: object) -> str:
    """Return a name without its case and separators, because a Struct can rename gift_note to giftNote."""
    return re.sub(r"(?<=.)[-_]", "", str(name)).lower()
