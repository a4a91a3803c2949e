"""References in payloads, to the results of a saga's earlier steps and to a transaction's fencing token.

On the wire and in digests, a reference is an object with a marker as its only key. Callers cannot write that form,
because their customers' data could have it too (api/payloads.py). If the step ``orders`` has returned {"number": 17}:

    {"order": {"$result": "orders.number"}}    becomes    {"order": 17}

The text names an earlier step, then the path into its result: the key of an object or the position in a list.
References that can never be resolved are refused before the saga begins.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from raftcoord.errors import LocalProtocolError
from raftcoord.types import Payload
from raftcoord.values.plain import Reference

RESULT: Final = "$result"
"""The key that marks a single-key object as a result reference."""
LOCK: Final = "$lock"
"""The key that marks a reference to the fencing token."""
TOKEN: Final = "token"

_EXCERPT_MAX: Final = 80

_DIGITS_MAX: Final = 9
"""Maximum digits in a list index. Python refuses to convert numbers with thousands of digits."""


class NoSuchResult(Exception):
    """An earlier step has not returned the value that a later step needs."""


def result(path: str) -> Any:
    """Return a reference to an earlier result, for the payload of a saga's step. The participant receives the value.

    The reference must be a whole value, at any depth of the payload. It cannot be part of a string or a calculation.
    In a pydantic model, its field must accept it, as ``Any`` does.

    Args:
        path: The name of an earlier step, followed by the keys or list positions in its result, separated by dots.

    Example:
        client.saga({"trips": {"guest": "alice"}, "flights": {"trip": raftcoord.result("trips.number")}})
    """
    return Reference(RESULT, path)


def fencing_token() -> Any:
    """Return a reference to the fencing token, for a payload of a transaction with ``locks``.

    The participant receives the token, which is an integer. The rules of ``result`` apply.

    Example:
        client.submit({"stock": {"item": "tea", "token": raftcoord.fencing_token()}}, locks=["stock"])
    """
    return Reference(LOCK, TOKEN)


def check_references(steps: Mapping[str, Payload]) -> None:
    """Raise LocalProtocolError unless every reference names an earlier step. ``steps`` is in execution order."""
    earlier: list[str] = []
    for step, payload in steps.items():
        for reference in _iter_references(payload):
            if not isinstance(reference, str) or reference.partition(".")[0] not in earlier:
                advice = f"write STEP.FIELD, where STEP is one of: {', '.join(earlier)}"
                raise LocalProtocolError(
                    f"the payload for {step!r} refers to {str(reference)[:_EXCERPT_MAX]!r}, which is not a result of "
                    f"an earlier step; {advice if earlier else 'the first step has none before it'}"
                )
        earlier.append(step)


def referenced_values(payload: Payload, results: Mapping[str, Payload]) -> Iterator[Payload]:
    """Iterate over the values that the references in ``payload`` point to. Raises NoSuchResult if one is missing."""
    return (_look_up_result(reference, results) for reference in _iter_references(payload))


def resolve_references(payload: Payload, results: Mapping[str, Payload]) -> Payload:
    """Return ``payload`` with each reference replaced by its value. Raises NoSuchResult."""
    return substitute_placeholders(payload, RESULT, lambda reference: _look_up_result(reference, results))


def substitute_placeholders(payload: Payload, key: str, stands_for: Callable[[str], Payload]) -> Payload:
    """Return ``payload`` with each object ``{key: text}`` replaced by ``stands_for(text)``."""
    match payload:
        case dict():
            if len(payload) == 1 and isinstance(text := payload.get(key), str):
                return stands_for(text)
            return {name: substitute_placeholders(value, key, stands_for) for name, value in payload.items()}
        case list() | tuple():
            return [substitute_placeholders(value, key, stands_for) for value in payload]
    return payload


def _iter_references(payload: Payload) -> Iterator[Any]:
    match payload:
        case {"$result": reference}:
            yield reference if len(payload) == 1 else payload
        case dict():
            for value in payload.values():
                yield from _iter_references(value)
        case list() | tuple():
            for value in payload:
                yield from _iter_references(value)


def is_position(key: str, value: Payload) -> bool:
    """Return whether ``value`` is a list that has an item at the position ``key``."""
    is_number = key.isascii() and key.isdigit() and len(key) <= _DIGITS_MAX
    return is_number and isinstance(value, list) and int(key) < len(value)


def _look_up_result(reference: str, results: Mapping[str, Payload]) -> Payload:
    step, *way = reference.split(".")
    found = results.get(step)
    for key in way:
        match found:
            case dict() if key in found:
                found = found[key]
            case list() if is_position(key, found):
                found = found[int(key)]
            case _:
                wanted, missing = reference[:_EXCERPT_MAX], key[:_EXCERPT_MAX]
                raise NoSuchResult(
                    f"it needs the result {wanted!r}, and participant {step!r} has returned no {missing!r}"
                )
    return found
