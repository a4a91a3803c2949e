"""A strict YAML reader. Each error gives the file, the line, the key or value, and a suggested fix.

It has no defaults and converts nothing: ``on`` is not True, and ``050`` is not 40. It refuses duplicate keys and tags
that create objects. Errors show no URL, because it may contain a password.

``${NAME}`` in a value stands for the environment variable NAME. ``$${`` stands for ``${``.
"""

import difflib
import os
import re
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

import yaml

from raftcoord._internal.logs.sanitize import may_contain_password
from raftcoord.errors import ConfigError

_TAG: Final = "tag:yaml.org,2002:"
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]*", re.ASCII)
_VARIABLE: Final = re.compile(r"\$\$\{|\$\{([^{}]*)(\}?)")
_VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?", re.ASCII)

_BOOLEANS: Final = {word: word.lower() == "true" for word in ("true", "True", "TRUE", "false", "False", "FALSE")}

_NESTING_MAX: Final = 20
"""Maximum nesting depth of lists and mappings. A cluster.yaml has a depth of 4."""

_TOKENS_MAX: Final = 50_000
"""Maximum number of YAML tokens in a document.

PyYAML reads this many in a second. A drill of 1,000 steps has 15,000.
"""


class _TooLarge(Exception):
    """The document exceeds the nesting or token limit."""


class _BoundedLoader(yaml.SafeLoader):
    """A loader that enforces the limits while scanning, because PyYAML's run time is quadratic in the nesting depth."""

    def fetch_more_tokens(self) -> None:
        """Scan the next token, or raise _TooLarge if the nesting or token limit is exceeded."""
        if self.flow_level + len(self.indents) > _NESTING_MAX:
            raise _TooLarge(f"lists and mappings are nested more than {_NESTING_MAX} levels deep")
        if self.tokens_taken > _TOKENS_MAX:
            raise _TooLarge(f"the file has more than {_TOKENS_MAX} names and values")
        super().fetch_more_tokens()


class Document(NamedTuple):
    """The context that all values in a YAML document share.

    Error messages use the file name ``source`` and the sample line for each key in ``examples``. Variables are expanded
    from ``environ``.
    """

    source: str
    examples: Mapping[str, str]
    environ: Mapping[str, str]


def find_variables(written: str) -> frozenset[str]:
    """Return the names of the environment variables that an unexpanded value refers to."""
    return frozenset(found[1] for found in _VARIABLE.finditer(written) if found[1])


def has_variable(text: str) -> bool:
    """Return whether ``text`` contains ``${``, except as the escape ``$${``."""
    return any(found[0] != "$${" for found in _VARIABLE.finditer(text))


def expand(text: str, environ: Mapping[str, str]) -> str:
    """Replace each ``${NAME}`` in ``text`` from ``environ``. Raises ConfigError if a variable is unset or empty."""

    def substitute_variable(found: re.Match[str]) -> str:
        name, end = found[1], found[2]
        if name is None:
            return "${"
        if not end or _VARIABLE_NAME.fullmatch(name) is None:
            raise ConfigError(
                "'${' is not followed by a variable name; write ${NAME} for an environment variable, or $${ for a "
                "literal ${"
            )
        value = environ.get(name)
        if value is None:
            raise ConfigError(
                f"the environment variable {name} is not set; set it where this command runs: export {name}=..."
            )
        if not value:
            raise ConfigError(
                f"the environment variable {name} is empty; set it where this command runs: export {name}=..."
            )
        return value

    return _VARIABLE.sub(substitute_variable, text)


def escape(text: str) -> str:
    """Escape ``${`` in ``text``, so that ``expand`` returns the original text."""
    return text.replace("${", "$${")


def quote(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def read(text: str, source: str, examples: Mapping[str, str], environ: Mapping[str, str] | None = None) -> Value:
    """Parse the single document in ``text``. Raises ConfigError.

    Error messages use ``source`` as the file name, and take a sample line for each key from ``examples``. ``environ``
    defaults to ``os.environ``.
    """
    line = 1
    try:
        loader = _BoundedLoader(text)
        try:
            root = loader.get_single_node()
        finally:
            line = loader.line + 1
            loader.dispose()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 1
        problem = (error.problem or "unreadable").removesuffix(",")
        _reject_invisible_characters(text, source, line)
        raise ConfigError(
            f"{source}:{line}: invalid YAML: {problem}; check the indentation, colons and quotes there"
        ) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ConfigError(
            f"{source}:{line}: this line contains a character that YAML does not allow; remove it"
        ) from None
    except _TooLarge as error:
        raise ConfigError(f"{source}:{line}: {error}; check that this is the right file") from None
    except (ValueError, OverflowError) as error:  # PyYAML does not check numbers in escapes
        raise ConfigError(
            f"{source}:{line}: invalid YAML: a number or an escape such as \\U00110000 is out of range ({error}); "
            "correct or remove it"
        ) from None
    if root is None:
        raise ConfigError(
            f"{source}:1: the file is empty. If a cluster has used it, put back a copy. For a first cluster, run: "
            "raftcoord init --force"
        )
    return Value(root, Document(source, examples, os.environ if environ is None else environ), "the file")


def _reject_invisible_characters(text: str, source: str, line: int) -> None:
    """Raise ConfigError if ``text`` contains an invisible character on or before line number ``line``.

    This check runs after a syntax error, which such a character may have caused.
    """
    for number, written in enumerate(text.splitlines()[:line], 1):
        for character in written:
            if (
                character != " "
                and character != "\t"
                and (character.isspace() or unicodedata.category(character) == "Cf")
            ):
                name = unicodedata.name(character, "a control character").lower()
                raise ConfigError(
                    f"{source}:{number}: this line contains an invisible character (U+{ord(character):04X}, {name}), "
                    "possibly copied from a web page; replace it with a space, or remove it"
                )


class Value:
    """A value in the document. Error messages refer to it by the label ``what``."""

    def __init__(self, node: yaml.Node, document: Document, what: str, line: int | None = None) -> None:
        self._node = node
        self._document = document
        self._what = what
        self._line = node.start_mark.line + 1 if line is None else line

    @property
    def location(self) -> str:
        """The value's location, as FILE:LINE."""
        return f"{self._document.source}:{self._line}"

    def error(self, message: str) -> ConfigError:
        """Return a ConfigError whose message starts with this value's location."""
        return ConfigError(f"{self.location}: {message}")

    def mapping(self, required: Collection[str], optional: Collection[str] = ()) -> dict[str, Value]:
        """Read the value as a mapping. Missing ``required`` keys, unknown keys and duplicate keys are errors."""
        if not isinstance(self._node, yaml.MappingNode):
            example = self._format_example(required) or "KEY: VALUE, with a space after the colon"
            raise self.error(f"{self._what} must be a mapping, but is {self._describe()}; write {example}")
        known = [*required, *optional]
        values: dict[str, Value] = {}
        for key, value in self._iter_items(self._node, known):
            if key in values:
                raise value.error(f"{key!r} is given twice in {self._what}; remove one")
            values[key] = value
        for key in required:
            if key not in values:
                raise self.error(f"{self._what} lacks the key {key!r}; write {self._format_example([key])}")
        return values

    def _iter_items(self, node: yaml.MappingNode, known: list[str]) -> Iterator[tuple[str, Value]]:
        for key_node, value_node in node.value:
            key = key_node.value if isinstance(key_node, yaml.ScalarNode) else "a key that is not text"
            value = Value(value_node, self._document, _format_value(key), key_node.start_mark.line + 1)
            if key not in known:
                close = difflib.get_close_matches(key, known, 1)
                advice = f"did you mean {close[0]!r}?" if close else "the valid keys are " + ", ".join(known)
                raise value.error(f"unknown key {_format_value(key)} in {self._what}; {advice}")
            yield key, value

    def sequence(self, what: str) -> list[Value]:
        """Read the value as a list. Error messages label each item with ``what`` and its position."""
        if not isinstance(self._node, yaml.SequenceNode):
            raise self.error(
                f"{self._what} must be a list, but is {self._describe()}; write one item per line, each after '- '"
            )
        return [Value(item, self._document, f"{what} {number}") for number, item in enumerate(self._node.value, 1)]

    def text(self, example: str = "") -> str:
        """Read the value as a non-empty string. If it has another type, the error suggests ``example``."""
        return self._validate_text(self._read_scalar("str", "text"), example)

    def raw_text(self) -> str:
        """Read the value as a non-empty string, without expanding variables."""
        return self._validate_text(self._read_raw("str", "text"), "")

    def _validate_text(self, scalar: str | None, example: str) -> str:
        if scalar is None:
            written = self._describe()
            if written == "nothing":
                raise self.error(f"{self._what} has no value; write it after the colon")
            instead = f"write it like {example}" if example else "to use it as text, put it in quotes"
            raise self.error(f"{self._what} must be text, but is {written}; {instead}")
        if not scalar:
            raise self.error(f"{self._what} is empty; write a value after the colon")
        if not scalar.isprintable():
            raise self.error(f"{self._what} contains a control character; remove it")
        return scalar

    def integer(self, least: int, most: int, unit: str) -> int:
        """Read the value as a decimal integer from ``least`` to ``most``."""
        return int(self._read_number(_INTEGER, "a whole number", least, most, unit))

    def number(self, least: float, most: float, unit: str) -> float:
        """Read the value as a decimal number from ``least`` to ``most``."""
        return float(self._read_number(_NUMBER, "a number", least, most, unit))

    def boolean(self) -> bool:
        """Read the value as ``true`` or ``false``. As in YAML, True and TRUE are valid too."""
        scalar = self._read_scalar("bool", "boolean")
        if scalar not in _BOOLEANS:
            raise self.error(f"{self._what} must be true or false, but is {self._describe()}{self._quote_hint()}")
        return _BOOLEANS[scalar]

    def _read_number(self, pattern: re.Pattern[str], kind: str, least: float, most: float, unit: str) -> str:
        node = self._node
        plain = isinstance(node, yaml.ScalarNode) and (node.style is None or has_variable(node.value))
        written = str(node.value) if plain else ""
        value = self._expand_variables(written)
        if pattern.fullmatch(value) is None or not least <= float(value) <= most:
            raise self.error(
                f"{self._what} must be {kind} of {unit} from {least:g} to {most:g}, but is "
                f"{self._describe()}{self._quote_hint()}"
            )
        return value

    def _quote_hint(self) -> str:
        """Return a hint to remove the quotes if the value is quoted, and otherwise ""."""
        is_quoted = isinstance(self._node, yaml.ScalarNode) and self._node.style in ("'", '"')
        return " in quotes; remove the quotes" if is_quoted else ""

    def _read_scalar(self, tag: str, kind: str) -> str | None:
        raw = self._read_raw(tag, kind)
        return None if raw is None else self._expand_variables(raw)

    def _read_raw(self, tag: str, kind: str) -> str | None:
        node = self._node
        if not isinstance(node, yaml.ScalarNode):
            raise self.error(f"{self._what} must be {kind}, but is {self._describe()}; write one value on that line")
        # The value of a variable always has the requested type.
        fits = node.tag == _TAG + tag or has_variable(node.value)
        return str(node.value) if fits else None

    def _expand_variables(self, written: str) -> str:
        try:
            return expand(written, self._document.environ)
        except ConfigError as error:
            raise self.error(f"{self._what}: {error}") from None

    def _describe(self) -> str:
        match self._node:
            case yaml.MappingNode():
                return "keys and values"
            case yaml.SequenceNode():
                return "a list"
            case node if node.tag == _TAG + "null":
                return "nothing"
            case node:
                return _format_value(node.value)

    def _format_example(self, keys: Collection[str]) -> str:
        return ", ".join(self._document.examples.get(key, f"{key}: ...") for key in keys)


def _format_value(written: str) -> str:
    """Format a value for an error message. A URL is cut after its scheme, because it may contain a password."""
    before, separator, _ = written.partition("://")
    if may_contain_password(before):  # the scheme is missing
        written = "***"
    elif separator:
        written = f"{before}://..."
    return repr(written if len(written) <= 40 else written[:37] + "...")
