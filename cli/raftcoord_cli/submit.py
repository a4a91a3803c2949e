"""raftcoord submit: runs one transaction from a JSON file, or many from a JSON Lines file."""

from __future__ import annotations

import json
import re
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import click

from raftcoord_cli.errors import ABORTED, IN_DOUBT, INTERNAL, UNAVAILABLE, USAGE, exit_code
from raftcoord_cli.options import FiniteFloatRange, Output, connect, with_cluster
from raftcoord_cli.reports import ProgressBar

if TYPE_CHECKING:
    from raftcoord.config import Config
    from raftcoord.types import NoOutcome, Outcome, TxId

_SAGA_EXAMPLE = '{"steps": [{"orders": {"customer": "alice"}}, {"payment": {...}}]}'
_EXAMPLE = '{"branches": {"bank-a": [{"op": "add", "key": "alice", "amount": -10, "min": 0}], "bank-b": [...]}}'

_NOTICE_DELAY_S: Final = 1.0
_DIGITS_MAX = 20
_REASONS_MAX: Final = 1_000
"""Maximum number of distinct abort reasons to track. This bounds memory when each names a different account."""
_SURROGATE_PATTERN: Final = re.compile("([\udc80-\udcff])")

_EXIT_CODE_LABELS: Final = {
    INTERNAL: "failed",
    IN_DOUBT: "in doubt",
    UNAVAILABLE: "not attempted",
    USAGE: "refused",
    ABORTED: "aborted",
}
"""Labels for uncommitted lines, keyed by exit code.

The command exits with the first code in this order that any line produced.
"""


@click.command()
@click.argument("file", type=click.File("r", encoding="utf-8-sig", errors="surrogateescape"))
@click.option(
    "--timeout",
    type=FiniteFloatRange(0.001, 600),
    default=10.0,
    show_default=True,
    help="Transaction timeout in seconds.",
)
@click.option(
    "--txid",
    help="The transaction's id: a UUIDv7 as 32 hex digits. A transaction with a given id runs at most once. "
    "[default: a new id]",
)
@click.option(
    "--wait",
    type=click.Choice(["decided", "completed"]),
    default="decided",
    show_default=True,
    help="Return when the outcome is decided, or when every participant has acknowledged it.",
)
@click.option(
    "--lock",
    "locks",
    multiple=True,
    metavar="NAME",
    help="A lock to hold until every participant has applied the outcome. Repeatable.",
)
@click.option("--many", is_flag=True, help="Run many transactions: FILE contains one per line (JSON Lines).")
@click.option(
    "--concurrency",
    type=click.IntRange(1, 1000),
    default=64,
    show_default=True,
    help="Number of concurrent transactions when --many is used.",
)
@with_cluster
def submit(
    file: IO[str],
    timeout: float,
    txid: str | None,
    wait: str,
    locks: tuple[str, ...],
    many: bool,
    concurrency: int,
    config: Config,
    output: Output,
) -> int:
    """Run one transaction, read from FILE, or from standard input if FILE is '-'.

    \b
    {"branches": {
        "bank-a": [{"op": "add", "key": "alice", "amount": -10, "min": 0}],
        "bank-b": [{"op": "add", "key": "bob", "amount": 10}]}}

    With "locks": ["order:4711"] next to "branches", or with --lock, the transaction holds these locks until every
    participant has applied the outcome. "payloads" is a synonym of "branches".

    FILE can also contain a saga, whose steps run in order and are undone if one fails:

    \b
    {"steps": [
        {"orders": {"customer": "alice"}},
        {"payment": {"order": {"$result": "orders.number"}, "amount": 1900}}]}

    Exit code 0: committed; 3: aborted, and nothing was changed; 4: in doubt, and the message includes the command that
    shows the outcome.

    With --many the exit code is 0 if all transactions committed. Otherwise, the first code that applies is used: 4 if
    any is in doubt, 5 if any was not attempted, 2 if any was refused, and 3 if any was aborted. If lines have a "txid"
    next to "branches", you can submit the same file again: finished transactions do not run again, and their outcomes
    are reported.
    """
    from raftcoord.client.transport.requests import RECOVERED_MESSAGE
    from raftcoord.errors import DecisionLost, Unavailable
    from raftcoord.types import TxId

    if many:
        if txid is not None:
            raise click.UsageError('--txid applies to a single transaction; with --many, add a "txid" to each line')
        if locks:
            raise click.UsageError('--lock applies to a single transaction; with --many, add "locks" to each line')
        return _submit_all(
            _TransactionReader(file), {"concurrency": concurrency, "timeout": timeout, "wait": wait}, config, output
        )
    is_saga, work, written = read_transaction(file)
    named = {"locks": (*written, *locks)} if written or locks else {}
    if is_saga and named:
        raise click.UsageError(
            "a saga cannot hold locks; to hold a lock, run the saga with: raftcoord lock run NAME -- raftcoord submit "
            "--wait completed FILE"
        )
    chosen = TxId.new() if txid is None else TxId.parse(txid)
    awaited = "the locks and " * bool(named) + ("the saga's steps" if is_saga else "the participants' votes")
    awaited += " and acknowledgements" * (wait == "completed")
    notice = f"waiting for a majority of the nodes and for {awaited} (timeout: {timeout:g} s)"
    try:
        with _print_if_slow(notice, output), connect(config, "submit") as client:
            outcome = (client.saga if is_saga else client.submit)(
                work, txid=chosen, timeout=timeout, wait=wait, **named
            )
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(f"the transaction may have been decided; check with: raftcoord txn resolve {chosen}")
        raise
    except DecisionLost:
        if txid is None:  # the txid is new, so its decision cannot be lost
            raise Unavailable(RECOVERED_MESSAGE) from None
        raise
    output.print_outcome(_outcome_json(outcome), _format_outcome(outcome))
    return 0 if outcome.committed else ABORTED


@contextmanager
def _print_if_slow(notice: str, output: Output) -> Iterator[None]:
    """Print ``notice`` if the block is slow and stderr is a terminal, except in JSON mode."""
    timer = threading.Timer(_NOTICE_DELAY_S, lambda: click.echo(notice, err=True))
    try:
        if sys.stderr and sys.stderr.isatty() and not output.as_json:  # a closed stderr is None
            timer.start()
        yield
    finally:
        timer.cancel()


def _outcome_json(outcome: Outcome) -> dict[str, Any]:
    return {
        "txid": str(outcome.txid),
        "state": str(outcome.state),
        "committed": outcome.committed,
        "reason": outcome.reason,
        "branch": outcome.branch,
        "cause": outcome.cause,
        "code": outcome.code,
        "term": outcome.term,
        "index": outcome.index,
    }


def _format_outcome(outcome: Outcome, shorten: Callable[[str], str] = str) -> str:
    """Format an outcome, passing its abort reason through ``shorten``."""
    from raftcoord._internal.sanitize import sanitize

    by = f" by {sanitize(outcome.branch)}" if outcome.branch else ""
    why = "" if outcome.committed else f": {shorten(sanitize(outcome.reason))}"
    return f"{outcome.state} {outcome.txid} (term {outcome.term}, index {outcome.index}){by}{why}"


# -- many ---------------------------------------------------------------------------------------------------------


class _InputLine(NamedTuple):
    number: int
    txid: TxId
    work: Any
    """The transaction's branches, or the saga's steps."""
    locks: tuple[str, ...]


class _TransactionReader:
    """Lazily reads transactions from a JSON Lines file.

    If the file is seekable, all lines are validated before any transaction is sent, and ``count`` is the number of
    transactions. Other input, such as a pipe, can be read only once. ``count`` is then None, and reading stops at the
    first invalid line.

    ``open`` holds the lines that have been read but whose transactions have no result yet.
    """

    def __init__(self, file: IO[str]) -> None:
        self._file = file
        self._name = _display_name(file)
        self.open: deque[_InputLine] = deque()
        self.count: int | None = None
        if file.seekable():
            given: dict[TxId, int] = {}
            self.count = sum(1 for _ in self._parse_lines(given))
            file.seek(0)
            if not self.count:
                _raise_config_error(f"{self._name} is empty; each line must contain a transaction, such as {_EXAMPLE}")

    def __iter__(self) -> Iterator[tuple[TxId, Any, tuple[str, ...]]]:
        for line in self._parse_lines():
            self.open.append(line)
            yield line.txid, line.work, line.locks

    def _parse_lines(self, given: dict[TxId, int] | None = None) -> Iterator[_InputLine]:
        """Yield the transaction on each non-blank line. Raises ConfigError for an invalid line.

        Pass a dict as ``given`` to detect repeated txids. The method fills the dict with the line number of each txid
        in the file. It rejects a repeated txid, because the second transaction with that txid would never run.
        """
        from raftcoord.errors import LocalProtocolError
        from raftcoord.types import TxId

        number = 0
        try:
            for number, text in enumerate(self._file, 1):
                if text.strip():
                    _check_encoding(text, f"{self._name}:{number}")
                    if text.lstrip().startswith("["):
                        _raise_config_error(
                            f"{self._name}:{number}: found a list; write one transaction on each line, without the "
                            f"brackets and the commas between them: {_EXAMPLE}"
                        )
                    value = _parse_json(text, self._name, number)
                    written = value.pop("txid", None) if isinstance(value, dict) else None
                    _, work, locks = _parse_transaction(value, f"{self._name}:{number}")
                    txid = TxId.new() if written is None else TxId.parse(written)
                    if written is not None and given is not None and given.setdefault(txid, number) != number:
                        _raise_config_error(
                            f"{self._name}:{number}: line {given[txid]} already uses this txid; each txid must be "
                            "unique"
                        )
                    yield _InputLine(number, txid, work, locks)
        except LocalProtocolError as error:
            _raise_config_error(f"{self._name}:{number}: {error}")


class _ReasonCounter:
    """Counts failed input lines by reason, and abbreviates reasons that have already been printed."""

    def __init__(self) -> None:
        self._first: dict[str, int] = {}
        self._counts = Counter[int]()

    def shorten(self, line: int, reason: str) -> str:
        """Count an occurrence of ``reason``, and return the text to print.

        A repeated reason is replaced with "same reason as line N" if that is shorter.
        """
        if reason not in self._first and len(self._first) == _REASONS_MAX:
            return reason
        first = self._first.setdefault(reason, line)
        self._counts[first] += 1
        return reason if first == line else min(reason, f"same reason as line {first}", key=len)

    def summary(self) -> str:
        """Summarize the most frequent reasons, or return "" if none was repeated."""
        most = [f"line {line} ({count} lines)" for line, count in self._counts.most_common(5) if count > 1]
        return f"; most frequent reasons: {', '.join(most)}" if most else ""


def _submit_all(lines: _TransactionReader, options: dict[str, Any], config: Config, output: Output) -> int:
    """Run all transactions in ``lines``. Returns the exit code."""
    began = time.monotonic()
    ended, reasons = Counter[int](), _ReasonCounter()
    try:
        with ProgressBar(output, lines.count) as bar, connect(config, "submit") as client:
            for result in client.submit_many(lines, **options):
                line = lines.open.popleft()
                code, value, text = _classify_result(line, result, partial(reasons.shorten, line.number))
                ended[code] += 1
                if output.as_json:
                    output.print_line({"line": line.number, **value}, "")
                elif code:
                    bar.print_line(f"line {line.number}: {text}")
                bar.step(_format_totals(ended, None))
    except BaseException as error:
        more = (
            f', and {len(lines.open)} more may have been decided: raftcoord txn ls; lines with a "txid" can be '
            "submitted again"
        )
        error.add_note(_format_totals(ended, lines.count) + more * bool(lines.open))
        raise
    output.print_progress(
        f"{_format_totals(ended, lines.count)}, in {time.monotonic() - began:.1f} s{reasons.summary()}"
    )
    return next((code for code in _EXIT_CODE_LABELS if ended[code]), 0)


def _classify_result(
    line: _InputLine, result: Outcome | NoOutcome, shorten: Callable[[str], str]
) -> tuple[int, dict[str, Any], str]:
    """Return the exit code, JSON value and text for a line's result. ``shorten`` abbreviates repeated reasons."""
    from raftcoord._internal.sanitize import sanitize
    from raftcoord.types import Outcome

    if isinstance(result, Outcome):
        return 0 if result.committed else ABORTED, _outcome_json(result), _format_outcome(result, shorten)
    error = result.error
    code = exit_code(error)
    details = {"kind": type(error).__name__, "message": str(error), "exit_code": code}
    return (
        code,
        {"txid": str(line.txid), "error": details},
        f"{_EXIT_CODE_LABELS[code]}: {shorten(sanitize(error, 1000))}",
    )


def _format_totals(ended: Counter[int], count: int | None) -> str:
    of = "" if count is None else f" of {count:,}"
    others = "".join(f", {ended[code]:,} {called}" for code, called in _EXIT_CODE_LABELS.items() if ended[code])
    return f"{ended[0]:,}{of} committed{others}"


# -- reading ------------------------------------------------------------------------------------------------------


def read_transaction(file: IO[str]) -> tuple[bool, Any, tuple[str, ...]]:
    """Read one transaction and return (is_saga, steps or branches, locks).

    Raises ConfigError for invalid input. For a JSON syntax error, the message includes the line and column.
    """
    name = _display_name(file)
    text = file.read()
    _check_encoding(text, name)
    if not text.strip():
        _raise_config_error(f"{name} is empty; expected a transaction, such as {_EXAMPLE}")
    return _parse_transaction(_parse_json(text, name), name)


def _parse_transaction(value: object, where: str) -> tuple[bool, Any, tuple[str, ...]]:
    """Validate a parsed transaction and return (is_saga, steps or branches, locks)."""
    if isinstance(value, dict) and "steps" in value:
        if set(value) != {"steps"} or not isinstance(value["steps"], list):
            _raise_config_error(
                f"{where}: a saga must have the single key 'steps', which lists its steps in order, such as "
                f"{_SAGA_EXAMPLE}"
            )
        return True, value["steps"], ()
    locks = _parse_locks(value.pop("locks"), where) if isinstance(value, dict) and "locks" in value else ()
    return False, _parse_branches(value, where), locks


def _parse_locks(value: object, where: str) -> tuple[str, ...]:
    from raftcoord.api.locks import validate_lock_names
    from raftcoord.errors import LocalProtocolError

    try:
        return validate_lock_names(value) if isinstance(value, list) else validate_lock_names(())
    except LocalProtocolError as error:
        _raise_config_error(f"{where}: 'locks': {error}")


def _display_name(file: IO[str]) -> str:
    name = getattr(file, "name", "-")
    return "standard input" if name in ("-", "<stdin>") else str(Path(name))


def _check_encoding(text: str, where: str) -> None:
    """Raise ConfigError if the input was not valid UTF-8.

    ``text`` must have been decoded with ``surrogateescape``, which turns invalid bytes into surrogates.
    """
    before, found, _ = _SURROGATE_PATTERN.split(text, 1) if _SURROGATE_PATTERN.search(text) else (text, "", "")
    if found:
        more = before.count("\n")
        _raise_config_error(f"{where}{f':{more + 1}' if more else ''}: not UTF-8; save it as UTF-8 text")


def _parse_json(text: str, name: str, line: int | None = None) -> Any:
    """Parse JSON, using the file ``name`` and optional ``line`` number in error messages."""
    where = name if line is None else f"{name}:{line}"
    try:
        return json.loads(
            text,
            object_pairs_hook=_reject_duplicate_keys,
            parse_constant=_reject_non_finite_number,
            parse_int=_parse_integer,
        )
    except json.JSONDecodeError as error:
        what = _describe_json_error(text, error)
        _raise_config_error(f"{name}:{(line or 1) + error.lineno - 1}:{error.colno}: {what}")
    except RecursionError:
        _raise_config_error(f"{where}: the JSON is nested too deeply; expected a transaction, such as {_EXAMPLE}")
    except ValueError as error:
        _raise_config_error(f"{where}: {error}")


def _describe_json_error(text: str, error: json.JSONDecodeError) -> str:
    """Describe a JSON syntax error and how to fix it."""
    before, after = text[: error.pos].rstrip(), text[error.pos :].lstrip()
    if before.endswith(",") and after[:1] in ("}", "]"):
        last = before[:-1].rstrip()[-20:]
        return f"not JSON: remove the comma after {last!r}"
    if after.startswith(",") and after[1:].lstrip()[:1] in ("}", "]"):  # Python 3.13 points at the comma
        return f"not JSON: remove the comma after {before[-20:]!r}"
    if error.msg == "Extra data" and after.startswith("{"):
        return "another transaction begins here; to run a file with one transaction per line, add --many"
    return f"not JSON: {error.msg}; write {_EXAMPLE}"


def _parse_branches(value: object, where: str) -> dict[str, Any]:
    if isinstance(value, list):
        _raise_config_error(f"{where}: found a list; to run many transactions, write one on each line and add --many")
    if isinstance(value, dict) and "payloads" in value:  # the HTTP API's name
        if "branches" in value:
            _raise_config_error(f"{where}: 'branches' and 'payloads' are synonyms; remove one")
        value["branches"] = value.pop("payloads")
    if not isinstance(value, dict) or set(value) != {"branches"} or not isinstance(value["branches"], dict):
        _raise_config_error(
            f"{where}: a transaction must have the key 'branches', with a payload for each participant, such as "
            f"{_EXAMPLE}"
        )
    branches: dict[str, Any] = value["branches"]
    return branches


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) < len(pairs):
        keys = [key for key, _ in pairs]
        twice = next(key for key in keys if keys.count(key) > 1)
        raise ValueError(f"the key {twice!r} is given twice in one object; remove one")
    return value


def _parse_integer(digits: str) -> int:
    if len(digits) > _DIGITS_MAX:
        raise ValueError(
            f"an integer of {len(digits)} digits is too large; amounts must be integers (cents) of at most 64 bits"
        )
    return int(digits)


def _reject_non_finite_number(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a JSON number; amounts must be integers (cents)")


def _raise_config_error(message: str) -> NoReturn:
    from raftcoord.errors import ConfigError

    raise ConfigError(message) from None
