"""Reserves with one version of a class, finishes with the other, and judges what the function has received."""

from __future__ import annotations

import logging
import random
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import Enum
from logging.handlers import BufferingHandler
from types import ModuleType
from typing import Any, Final, NamedTuple

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit
from raftcoord.participants.typed import make_payload_reader
from raftcoord.types import TxId, VoteKind
from tests.participants.changes.classes import Change, Version, generate

MODULE: Final = "generated_classes"
RIGHT: Final = ("right values", "logged", "waits")
"""The verdicts that keep the rules. Every other verdict describes a fault."""


class Trial(NamedTuple):
    description: str
    verdict: str


def run(seed: int, url: str) -> Iterator[Trial]:
    """Apply the change of ``seed`` as a deploy and as a rollback."""
    rng = random.Random(seed)
    change = generate(rng)
    subject = "result" if change.is_result else "payload"
    for way, first, second in (("deploy", change.old, change.new), ("rollback", change.new, change.old)):
        sent = first.draw_values(rng)
        description = f"seed {seed}: {way} of {change.edit!r} in a {subject} {sent}\n{first}\n{second}"
        yield Trial(description, _judge(change, first, second, sent, rng.choice([Commit, Abort]), url))


def _judge(change: Change, first: Version, second: Version, sent: dict[str, Any], outcome: type, url: str) -> str:
    txid = TxId.new()
    with _start(first, url, is_result=change.is_result) as shop:
        assert shop.prepare(txid, first.wrap(sent)).kind is VoteKind.YES
        reserved = _read_fields(first, shop.received)
    with _start(second, url, is_result=change.is_result) as shop, _capture_log() as records:
        ((_, reply),) = shop.run([outcome(txid)])
    removed = reserved.keys() - {each.name for each in second.fields} - {"cents"}
    if reply is not None:
        if "no longer matches its class" not in str(reply):  # `status` shows this text
            return "waits without a reason"
        if not change.is_result and _must_finish(first, second, sent):
            return "waits although the manual's steps were followed"
        return "waits"
    received = _read_fields(second, shop.received)
    if any(received[name] != reserved[name] for name in reserved.keys() & received.keys()):
        return "a field has another value"
    if second.has_private and second.unwrap(shop.received)._double != 2 * sent["cents"]:
        return "a private attribute was not computed"
    lines = [each.getMessage() for each in records]
    if any(secret in line.replace(str(txid), "") for line in lines for secret in ("secret", "987654")):
        return "the log has a value"
    errors = [each.getMessage() for each in records if each.levelno >= logging.ERROR]
    for name in removed & sent.keys():
        if not any(str(txid) in line and f"Part.{name}" in line for line in errors):
            return "a sent value was dropped without an error"
    for name in removed:
        if reserved[name] and not any(str(txid) in line and f"Part.{name}" in line for line in lines):
            return "a default was dropped without a warning"
    if (lines and not removed) or (errors and not change.is_result and not removed & sent.keys()):
        return "a false alarm"
    return "logged" if lines else "right values"


def _must_finish(first: Version, second: Version, sent: dict[str, Any]) -> bool:
    """Return whether every added field has a default, and no removed field was sent."""
    known = {each.name for each in first.fields}
    has_defaults = all(each.default or each.name in known for each in second.fields)
    return has_defaults and sent.keys() <= {"cents", *(each.name for each in second.fields)}


def _read_fields(version: Version, value: Any) -> dict[str, Any]:
    """Return the fields of ``Part``. Each version has its own enum class, so a member is replaced by its value."""
    values = {name: getattr(version.unwrap(value), name) for name in ("cents", *(each.name for each in version.fields))}
    return {name: each.value if isinstance(each, Enum) else each for name, each in values.items()}


@contextmanager
def _start(version: Version, url: str, *, is_result: bool) -> Iterator[Any]:
    """Yield a participant whose module has only the classes of ``version``, as after a restart."""
    module = sys.modules[MODULE] = ModuleType(MODULE)
    exec(compile(version.write_source(), MODULE, "exec", dont_inherit=True), vars(module))
    root = getattr(module, version.root)

    class Shop(DatabaseParticipant):
        payload = None if is_result else root
        received: Any = None

        def reserve(self, connection: Any, payload: Any) -> Any:
            self.received = make_payload_reader(root)(payload) if is_result else payload
            return self.received if is_result else None

        def confirm(self, connection: Any, payload: Any, result: Any) -> None:
            self.received = result if is_result else payload

        cancel = confirm

    try:
        with closing(Shop("shop", url)) as shop:
            yield shop
    finally:
        del sys.modules[MODULE]


@contextmanager
def _capture_log() -> Iterator[list[logging.LogRecord]]:
    handler = BufferingHandler(100)
    handler.setLevel(logging.WARNING)
    logger = logging.getLogger("raftcoord")
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)
