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
_WHOLE_WORD_LENGTH_MAX: Final = 3
"""A value of up to this length is masked only as a whole word, because it occurs in other words by chance."""

_PYDANTIC_LABELS: Final = frozenset({"[key]", "bool", "bytes", "float", "int", "str"})
"""The parts of an error's location that pydantic adds, mostly for the members of a union."""
_PYDANTIC_CUSTOM_TYPES: Final = ("assertion_error", "value_error")
_PYDANTIC_INPUT_PARAMETERS: Final = ("encoding_error", "error", "tag", "tz_actual")
"""The parameters of pydantic's own messages that come from the input. The others come from the class."""

_MSGSPEC_WITHOUT_VALUES: Final = ("Expected `", "Object missing required field `")
"""The messages that need no masking. It could hide a limit that happens to equal a value."""


def show_name(key: object) -> str:
    """Return an unknown field's name. A key that does not look like a name is probably data, and is masked."""
    return key if isinstance(key, str) and _NAME.fullmatch(key) else _MASK


def describe_type(value: object) -> str:
    """Return the kind of a wire value, in the words that the messages use for the expected one."""
    names = {str: "text", int: "an integer", float: "a number", bool: "a boolean", list: "a list", dict: "an object"}
    return "null" if value is None else names.get(type(value), type(value).__name__)


def mask_values(text: str, sent: object) -> str:
    """Return the message of a validator without the values in ``sent``.

    The message is usually the programmer's advice to the caller. But it can also come from a call such as ``int``,
    which quotes its argument.
    """
    lowered = text.lower()
    quoted = {each for each in _list_spellings(sent) if each and each.lower() in lowered}
    patterns = [
        re.escape(each) if len(each) > _WHOLE_WORD_LENGTH_MAX else rf"(?<!\w){re.escape(each)}(?!\w)"
        for each in sorted(quoted, key=len, reverse=True)
    ]
    return re.sub("|".join(patterns), _MASK, text, flags=re.IGNORECASE) if patterns else text


def _list_spellings(sent: object) -> Iterator[str]:
    if isinstance(sent, dict):
        yield from (str(key) for key in sent if show_name(key) != key)
        sent = list(sent.values())
    if isinstance(sent, list):
        for each in sent:
            yield from _list_spellings(each)
    elif isinstance(sent, str):
        yield from (sent.strip(), repr(sent)[1:-1], repr(sent[:100])[1:-1])  # int() quotes only the start
    elif isinstance(sent, bytes):
        yield from (repr(sent)[2:-1], sent.decode(errors="replace"))
    elif sent is not None and not isinstance(sent, bool):
        yield str(sent)


def describe_pydantic_error(error: Any, sent: object, declared: Collection[str]) -> str:
    """Describe a ValidationError. ``declared`` has the names of the fields and classes; other keys are data."""
    problems = []
    for problem in error.errors():
        path = [_show_part(part, declared) for part in problem["loc"] if part != MEMBER_KEY]
        if problem["type"] in ("extra_forbidden", "unexpected_keyword_argument"):
            path[-1] = show_name(problem["loc"][-1])
        problems.append(f"{'.'.join(path) or 'the payload'}: {_describe_problem(problem, sent)}")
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


def _describe_problem(problem: dict[str, Any], sent: object) -> str:
    message: str = problem["msg"]
    if problem["type"] in _PYDANTIC_CUSTOM_TYPES or "url" not in problem:  # only pydantic's own errors have a page
        return mask_values(message, [problem["input"], sent])
    parameters = problem.get("ctx", {})
    for name in _PYDANTIC_INPUT_PARAMETERS:
        if quoted := str(parameters.get(name, "")):
            message = message.replace(f"'{quoted}'", _MASK, 1) if name == "tag" else message.replace(quoted, _MASK)
    return message.removesuffix(f", {_MASK}")


def describe_msgspec_error(error: Exception, sent: object) -> str:
    """Describe a ValidationError. It has only a message, whose path omits the keys of dicts."""
    message = str(error)
    is_from_class = error.__cause__ is not None  # raised by a __post_init__
    return message if message.startswith(_MSGSPEC_WITHOUT_VALUES) and not is_from_class else mask_values(message, sent)
