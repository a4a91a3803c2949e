"""Judges the stored fields of a branch or job that their classes no longer have, after a deploy or a rollback.

The branch or job waits, because the code that stored the value may have used it. There are two exceptions:

    an empty default         The field was not given, and had its declared default, such as 0, None or [].
    a computed attribute     It never was a field, and is restored with the instance.

A field counts as given if the caller of a participant has sent it, or if a pydantic model lists it as set. Other
instances do not record that, so their fields count as given if they differ from the default. If a snapshot does not
list the fields that had such a default, only an empty value that was certainly not given counts as one.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftcoord.types import Payload
from raftcoord.values.plain import is_model
from raftcoord.values.typed import DoesNotFit, InstanceState, RemovedField, refuse_if_unrestorable

_EMPTY_COLLECTIONS: Final = (["dict"], ["frozenset"], ["list"], ["set"], ["tuple"])


def check_removed(field: RemovedField) -> None:
    """Judge a field of a result or of a job's arguments. Raises DoesNotFit if a value would be lost."""
    state = InstanceState(*field.state)
    is_listed = field.name in (state.listed or ())
    if is_model(field.kind):
        _judge(field, is_given=is_listed)
    elif state.defaults is not None:
        _judge(field, is_given=False)
    elif state.listed and not is_listed:  # the list has all fields
        refuse_if_unrestorable(field)
    else:  # even an empty value may differ from the default
        _judge(field, is_given=is_listed or not _may_be_computed(field))


def watch_payload(state: list[Any], read_sent: Callable[[], Payload]) -> Callable[[RemovedField], None]:
    """Return the function that judges a field of the payload that has the stored ``state``."""
    sent: set[tuple[int, str]] | None = None

    def check(field: RemovedField) -> None:
        nonlocal sent
        attributes, _, listed, *_ = InstanceState(*field.state)
        if listed:
            return _judge(field, is_given=field.name in listed)
        if sent is None:
            sent = set(_find_sent(["instance", "", *state], read_sent()))
        return _judge(field, is_given=(id(attributes), field.name) in sent)

    return check


def _judge(field: RemovedField, *, is_given: bool) -> None:
    state = InstanceState(*field.state)
    is_computed = field.name in (state.computed or ())
    if state.computed is None and not is_given:
        is_computed = _may_be_computed(field)
    is_empty = _is_empty(state.attributes[field.name])
    is_default = is_empty if state.defaults is None else field.name in state.defaults
    if is_computed:
        refuse_if_unrestorable(field)
    elif is_given or not is_default:
        raise _make_error(field)


def _make_error(field: RemovedField) -> DoesNotFit:
    """The message omits the value, which may be secret."""
    return DoesNotFit(
        f"{field.kind.__name__} has no field {field.name!r}, so its stored value would be lost; declare and handle "
        "the field again, or run the version of your program that has it"
    )


def _is_empty(snapshot: Payload) -> bool:
    return not snapshot or snapshot in _EMPTY_COLLECTIONS


def _may_be_computed(field: RemovedField) -> bool:
    """Return whether the attribute may never have been a field, for a snapshot that does not list the computed ones."""
    has_source = field.name.startswith("_") or hasattr(field.kind, "__post_init__") or hasattr(field.kind, field.name)
    return has_source and not field.is_unrestorable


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
