"""Stores a value with one version of a class, restores it with the other, and judges what the function has received.

A value that the second class has no field for must keep the branch or job waiting. The only exception is an empty
default that was not given. In a result or job, only a pydantic model records its given fields.
"""

import logging
import random
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from enum import Enum
from logging.handlers import BufferingHandler
from types import ModuleType
from typing import Any, Final, NamedTuple

import raftcoord
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit
from raftcoord.participants.payloads.typed import VoteNo, make_payload_reader
from raftcoord.types import TxId, VoteKind
from raftcoord.values.typed import DoesNotFit
from tests.judges.participants.changes.classes import Version, generate

MODULE: Final = "generated_classes"
RIGHT: Final = (
    "right values",
    "right values, without an empty default",
    "waits",
    "waits, because a job or result has a renamed field",
)
"""The verdicts that keep the rules. Every other verdict describes a fault."""
_SECRETS: Final = ("secret", "987654")


class _Waits(Exception):
    """The second version has not called the function. The message is the reason that the operator sees."""


class Trial(NamedTuple):
    description: str
    verdict: str


def run(seed: int, url: str) -> Iterator[Trial]:
    """Apply the change of ``seed`` as a deploy and as a rollback."""
    rng = random.Random(seed)
    change = generate(rng)
    for way, first, second in (("deploy", change.old, change.new), ("rollback", change.new, change.old)):
        sent = first.draw_values(rng)
        description = f"seed {seed}: {way} of {change.edit!r} in a {change.subject} {sent}\n{first}\n{second}"
        yield Trial(description, _judge(change.subject, first, second, sent, rng.choice([Commit, Abort]), url))


def _judge(subject: str, first: Version, second: Version, sent: dict[str, Any], outcome: type, url: str) -> str:
    txid = TxId.new()
    with _define(first) as root:
        defaults = {each.name: _to_value(_evaluate(each.default)) for each in first.fields if each.default}
        with suppress(VoteNo):
            make_payload_reader(root)(first.wrap(sent | {"unknown": 1}))
            return "a value was dropped: an unknown field was accepted"
        if subject == "job":
            value = make_payload_reader(root)(first.wrap(sent))
            arguments = pay_generated_class._dump_arguments((value,), {})
        else:
            with _start(root, url, subject) as shop:
                assert shop.prepare(txid, first.wrap(sent)).kind is VoteKind.YES
                value = shop.received
        stored = _read_fields(first, value)
    removed = stored.keys() - {each.name for each in second.fields} - {"cents"}
    records_given = subject == "payload" or "pydantic" in first.library
    given = {name for name in sent if records_given or name not in defaults or stored[name] != defaults[name]}
    given |= {name for name in stored if stored[name]}  # the first phase may have used a default that is not empty
    try:
        with _define(second) as root, _capture_log() as records:
            value = _run_job(arguments) if subject == "job" else _finish(root, url, subject, outcome(txid))
    except _Waits as waits:
        if any(secret in str(waits).replace(str(txid), "") for secret in _SECRETS):
            return "the reason has a value"
        return _judge_wait(str(waits), subject, first, second, is_lost=bool(removed & given))
    if removed & given:
        return "a value was dropped"
    received = _read_fields(second, value)
    if any(received[name] != stored[name] for name in stored.keys() & received.keys()):
        return "a field has another value"
    if second.has_private and second.unwrap(value)._double != 2 * sent["cents"]:
        return "a private attribute was not computed"
    lines = [each.getMessage() for each in records]
    if any(secret in line.replace(str(txid), "") for line in lines for secret in _SECRETS):
        return "the log has a value"
    if lines:
        return "a false alarm"
    return "right values, without an empty default" if removed else "right values"


def _judge_wait(reason: str, subject: str, first: Version, second: Version, *, is_lost: bool) -> str:
    if not any(name in reason for name in ("tip", "bonus", "Speed")):
        return "waits without naming the field"
    known = {each.name for each in first.fields}
    added = [each for each in second.fields if each.name not in known]
    if is_lost or not all(each.default for each in added):
        return "waits"
    if subject != "payload" and added and known - {each.name for each in second.fields}:
        return "waits, because a job or result has a renamed field"
    return "waits although the manual's steps were followed"


@raftcoord.task
def pay_generated_class(key: str, value: Any) -> None:
    pass


def _run_job(arguments: str) -> Any:
    """Return the argument that a worker passes to the task."""
    try:
        (value,), _ = pay_generated_class._load_arguments(arguments)
    except DoesNotFit as error:
        raise _Waits(str(error)) from None
    return value


def _finish(root: type, url: str, subject: str, request: Commit | Abort) -> Any:
    """Return the payload or result that ``confirm`` or ``cancel`` receives."""
    with _start(root, url, subject) as shop:
        ((_, reply),) = shop.run([request])
        if reply is not None:
            assert request.txid in shop.prepared()
            raise _Waits(str(reply))
        return shop.received


def _read_fields(version: Version, value: Any) -> dict[str, Any]:
    """Return the fields of ``Part``."""
    names = ("cents", *(each.name for each in version.fields))
    return {name: _to_value(getattr(version.unwrap(value), name)) for name in names}


def _to_value(value: Any) -> Any:
    """Each version has its own enum class, so a member is replaced by its value."""
    return value.value if isinstance(value, Enum) else value


def _evaluate(source: str) -> Any:
    return eval(source, vars(sys.modules[MODULE]))


@contextmanager
def _define(version: Version) -> Iterator[type]:
    """Yield the outermost class, while its module has only the classes of ``version``, as after a restart."""
    module = sys.modules[MODULE] = ModuleType(MODULE)
    try:
        exec(compile(version.write_source(), MODULE, "exec", dont_inherit=True), vars(module))
        yield getattr(module, version.root)
    finally:
        del sys.modules[MODULE]


def _start(root: type, url: str, subject: str) -> closing[Any]:
    is_result = subject == "result"

    class Shop(DatabaseParticipant):
        payload = None if is_result else root
        received: Any = None

        def reserve(self, connection: Any, payload: Any) -> Any:
            self.received = make_payload_reader(root)(payload) if is_result else payload
            return self.received if is_result else None

        def confirm(self, connection: Any, payload: Any, result: Any) -> None:
            self.received = result if is_result else payload

        cancel = confirm

    return closing(Shop("shop", url))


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
