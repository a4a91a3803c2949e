"""Describes why pydantic, msgspec or a class's own check has refused a payload, without the payload's values.

The description becomes the abort's reason, which the ledger stores and observers can read.
"""

import re
from collections.abc import Collection, Iterator
from typing import Any, Final

MEMBER_KEY: Final = "[member]"
"""The part of an error's location that ignored_keys.py adds for a member of a union. It is not shown."""

_MASK: Final = "***"
_NAME: Final = re.compile(r"[^\W\d][\w-]{0,39}")

_PYDANTIC_LABELS: Final = frozenset({"[key]", "bool", "bytes", "float", "int", "str"})
"""The parts of an error's location that pydantic adds, mostly for the members of a union."""
_PYDANTIC_INPUT_PARAMETERS: Final = ("encoding_error", "error", "tag", "tz_actual")
"""The parameters of pydantic's own messages that come from the input. The others come from the class."""

_MSGSPEC_WITHOUT_VALUES: Final = ("Expected `", "Object missing required field `")
"""The messages that quote only the class."""
_MSGSPEC_UNKNOWN_FIELD: Final = re.compile(r"Object contains unknown field `(.*?)`")
_MSGSPEC_PATH: Final = re.compile(r" - at (`key` in )?`\$[^`]*`$")


def show_name(key: object) -> str:
    """Return an unknown field's name. A key that does not look like a name is probably data, and is masked."""
    return key if isinstance(key, str) and _NAME.fullmatch(key) else _MASK


def describe_type(value: object) -> str:
    """Return the kind of a wire value, in the words that the messages use for the expected one."""
    names = {str: "text", int: "an integer", float: "a number", bool: "a boolean", list: "a list", dict: "an object"}
    return "null" if value is None else names.get(type(value), type(value).__name__)


def describe_pydantic_error(error: Any, declared: Collection[str]) -> str:
    """Describe a ValidationError. ``declared`` has the names of the fields and classes; other keys are data."""
    problems = []
    for problem in error.errors():
        path = [_show_part(part, declared) for part in problem["loc"] if part != MEMBER_KEY]
        if problem["type"] in ("extra_forbidden", "unexpected_keyword_argument"):
            path[-1] = show_name(problem["loc"][-1])
        problems.append(f"{'.'.join(path) or 'the payload'}: {_describe_problem(problem)}")
    return "; ".join(dict.fromkeys(problems))


def describe_ignored_key(holder: object, path: tuple[Any, ...], sent: object, declared: Collection[str]) -> str:
    """Describe the key at ``path`` in ``holder``, which is a part of ``sent`` unless a validator has changed it."""
    *parents, key = (*next(_list_paths_to(holder, sent), ()), *path)
    shown = [*(_show_part(part, declared) for part in parents), str(key) if isinstance(key, int) else show_name(key)]
    return f"{'.'.join(shown)}: Extra inputs are not permitted"


def _list_paths_to(part: object, sent: object) -> Iterator[tuple[Any, ...]]:
    if sent == part:
        yield ()
    elif isinstance(sent, dict | list):
        for key, each in sent.items() if isinstance(sent, dict) else enumerate(sent):
            yield from ((key, *path) for path in _list_paths_to(part, each))


def _show_part(part: Any, declared: Collection[str]) -> str:
    return str(part) if isinstance(part, int) or part in declared or part in _PYDANTIC_LABELS else "*"


def _describe_problem(problem: dict[str, Any]) -> str:
    is_custom = "url" not in problem  # only pydantic's own errors have a page
    if is_custom or problem.get("ctx", {}).keys() & _PYDANTIC_INPUT_PARAMETERS:
        return f"Invalid value ({problem['type']})"
    return str(problem["msg"])


def describe_msgspec_error(error: Exception) -> str:
    """Describe a ValidationError. It has only a message, whose path omits the keys of dicts."""
    message = str(error)
    path = found[0] if (found := _MSGSPEC_PATH.search(message)) else ""
    if error.__cause__ is not None:  # raised by a __post_init__
        return f"Invalid value ({type(error.__cause__).__name__}){path}"
    if unknown := _MSGSPEC_UNKNOWN_FIELD.match(message):
        return f"Object contains unknown field `{show_name(unknown[1])}`{path}"
    return message if message.startswith(_MSGSPEC_WITHOUT_VALUES) else f"Invalid value{path}"
