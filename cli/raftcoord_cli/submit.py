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
    from raftcoord.client.keys import SubmitKey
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
_COMMITTED: Final = "committed"
_UNFINISHED: Final = "unfinished"
"""The label for a key without an outcome. It may have had attempts, so "not attempted" would be wrong."""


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
    "--key",
    help="An idempotency key. Temporary aborts are retried, and the request commits at most once, however often "
    "you run the command.",
)
@click.option(
    "--created-ms",
    type=int,
    metavar="MILLISECONDS",
    help='The creation time, in Unix milliseconds, for each key that has no "created_ms". Pass the same value '
    "when you repeat the command, because another time runs the request again.",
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
    key: str | None,
    created_ms: int | None,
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

    With --many, give each line a "key" and a "created_ms" next to "branches" or "steps". If the command is interrupted,
    run it again: it runs each remaining line once, and reports the outcomes of the others. A line with a "txid" instead
    runs at most once, but stays aborted after a failure. A line with neither runs again each time.

    \b
    {"key": "order-4711", "created_ms": 1798761600000, "branches": {"bank": -10}}

    With --many the exit code is 0 if all transactions committed. Otherwise, the first code that applies is used: 4 if
    any is in doubt, 5 if any was not attempted or is unfinished, 2 if any was refused, and 3 if any was aborted.
    """
    from raftcoord.client.transport.requests import RECOVERED_MESSAGE
    from raftcoord.errors import DecisionLost, Unavailable
    from raftcoord.types import TxId

    if many:
        if txid is not None:
            raise click.UsageError('--txid applies to a single transaction; with --many, add a "txid" to each line')
        if key is not None:
            raise click.UsageError('--key applies to a single transaction; with --many, add a "key" to each line')
        if locks:
            raise click.UsageError('--lock applies to a single transaction; with --many, add "locks" to each line')
        return _submit_all(
            _TransactionReader(file, created_ms),
            {"concurrency": concurrency, "timeout": timeout, "wait": wait},
            config,
            output,
        )
    is_saga, work, written = read_transaction(file)
    named: dict[str, Any] = {"locks": (*written, *locks)} if written or locks else {}
    if is_saga and named:
        raise click.UsageError(
            "a saga cannot hold locks; to hold a lock, run the saga with: raftcoord lock run NAME -- raftcoord submit "
            "--wait completed FILE"
        )
    if key is None and created_ms is None:
        named["txid"] = TxId.new() if txid is None else TxId.parse(txid)
        advice = f"check with: raftcoord txn resolve {named['txid']}"
    elif txid is None:
        named["key"], named["created_ms"] = parse_key_options(key, created_ms)
        advice = "run the same command again to finish it"
    else:
        raise click.UsageError("--txid cannot be combined with --key or --created-ms")
    awaited = "the locks and " * ("locks" in named) + ("the saga's steps" if is_saga else "the participants' votes")
    awaited += " and acknowledgements" * (wait == "completed")
    notice = f"waiting for a majority of the nodes and for {awaited} (timeout: {timeout:g} s)"
    try:
        with _print_if_slow(notice, output), connect(config, "submit") as client:
            outcome = (client.saga if is_saga else client.submit)(work, timeout=timeout, wait=wait, **named)
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(f"the transaction may have been decided; {advice}")
        raise
    except DecisionLost:
        if txid is None and key is None:  # the txid is new, so its decision cannot be lost
            raise Unavailable(RECOVERED_MESSAGE) from None
        raise
    output.print_outcome(_outcome_json(outcome), _format_outcome(outcome))
    return 0 if outcome.committed else ABORTED


def parse_key_options(key: str | None, created_ms: int | None) -> SubmitKey:
    """Return the key that --key and --created-ms give."""
    from raftcoord.client.keys import SubmitKey

    if key is None:
        raise click.UsageError("--created-ms requires --key")
    if created_ms is None:
        raise click.UsageError(
            "--key requires --created-ms, the request's creation time in Unix milliseconds. The key and the time "
            "together identify the request, so always pass the same time"
        )
    return SubmitKey.validate(key, created_ms)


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
    txid: TxId | None
    key: SubmitKey | None
    """A line has either a txid or a key."""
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

    def __init__(self, file: IO[str], created_ms: int | None) -> None:
        self._file = file
        self._name = _display_name(file)
        self._created_ms = created_ms
        self._has_txids = False
        self._has_unnamed_lines = False
        self.open: deque[_InputLine] = deque()
        self.count: int | None = None
        if file.seekable():
            self.count = sum(1 for _ in self._parse_lines({}))
            file.seek(0)
            if not self.count:
                _raise_config_error(f"{self._name} is empty; each line must contain a transaction, such as {_EXAMPLE}")

    def __iter__(self) -> Iterator[tuple[TxId | SubmitKey | None, Any, tuple[str, ...]]]:
        for line in self._parse_lines():
            self.open.append(line)
            yield line.key or line.txid, line.work, line.locks

    def describe_repeat(self) -> str:
        """Return what running the same command again would do."""
        if self._has_unnamed_lines:
            effect = 'running the command again would repeat every line without a "key" or "txid", even if it committed'
        elif self._has_txids:
            effect = 'lines with a "txid" can be submitted again, but the aborted ones stay aborted'
        else:
            return "run the same command again to finish the remaining lines"
        return f"{effect}. A key that you add now would not stop a committed line from running twice"

    def _parse_lines(self, given: dict[TxId | str, int] | None = None) -> Iterator[_InputLine]:
        """Yield the transaction on each non-blank line. Raises ConfigError for an invalid line.

        Pass a dict as ``given`` to detect repeated txids and keys. The method fills the dict with the line number of
        each one. It rejects a repeat, because that transaction would never run.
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
                    value = _parse_json(text.rstrip(), self._name, number)
                    txid, key = self._pop_name(value) if isinstance(value, dict) else (None, None)
                    _, work, locks = _parse_transaction(value, f"{self._name}:{number}")
                    name = txid if key is None else key.key
                    if name is None:
                        self._has_unnamed_lines = True
                        txid = TxId.new()
                    elif given is not None and given.setdefault(name, number) != number:
                        field = "txid" if key is None else "key"
                        _raise_config_error(
                            f"{self._name}:{number}: line {given[name]} already uses this {field}; each {field} must "
                            "be unique"
                        )
                    yield _InputLine(number, txid, key, work, locks)
        except LocalProtocolError as error:
            _raise_config_error(f"{self._name}:{number}: {error}")

    def _pop_name(self, line: dict[str, Any]) -> tuple[TxId | None, SubmitKey | None]:
        """Remove the txid or the key from a parsed line, and return it."""
        from raftcoord.client.keys import SubmitKey
        from raftcoord.errors import LocalProtocolError
        from raftcoord.types import TxId

        txid = line.pop("txid", None)
        has_key = "key" in line or "created_ms" in line
        if txid is not None:
            if has_key:
                raise LocalProtocolError('"txid" cannot be combined with "key" or "created_ms"')
            self._has_txids = True
            return TxId.parse(txid), None
        if not has_key and self._created_ms is None:
            return None, None
        key = line.pop("key", None)
        created_ms = line.pop("created_ms", None)
        if created_ms is None:
            created_ms = self._created_ms
        if key is None:
            raise LocalProtocolError(
                'the line has no "key", so a creation time cannot make it safe to repeat. Add a key, but only if '
                "the line has not committed in an earlier run"
            )
        if created_ms is None:
            raise LocalProtocolError(
                'the key needs its creation time in Unix milliseconds. Add "created_ms" to the line, or pass '
                "--created-ms, and use the same time whenever you submit the file"
            )
        return None, SubmitKey.validate(key, created_ms)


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
    codes: set[int] = set()
    ended = Counter[str]()
    reasons = _ReasonCounter()
    is_unfinished = False
    has_refused_keys = False
    try:
        with ProgressBar(output, lines.count) as bar, connect(config, "submit") as client:
            for result in client.submit_many(lines, **options):
                line = lines.open.popleft()
                code, value, text = _classify_result(line, result, partial(reasons.shorten, line.number))
                codes.add(code)
                ended[_get_label(line, code)] += 1
                # For a key, a refusal is final. Other lines get the warning about a repeat after any failure.
                is_unfinished |= code != 0 if line.key is None else code in (IN_DOUBT, UNAVAILABLE)
                has_refused_keys |= line.key is not None and code == ABORTED
                if output.as_json:
                    key = {} if line.key is None else line.key._asdict()
                    output.print_line({"line": line.number, **key, **value}, "")
                elif code:
                    bar.print_line(f"line {line.number}: {text}")
                bar.step(_format_totals(ended, None))
    except BaseException as error:
        more = f", and {len(lines.open)} more may have been decided: raftcoord txn ls" if lines.open else ""
        error.add_note(_format_totals(ended, lines.count) + more)
        if ended or lines.open:
            error.add_note(lines.describe_repeat())
        raise
    advice = f"; {lines.describe_repeat()}" if is_unfinished else ""
    if has_refused_keys:
        advice += "; a key keeps its abort, so to try such a line again, give it a new key and keep the time"
    output.print_progress(
        f"{_format_totals(ended, lines.count)}, in {time.monotonic() - began:.1f} s{advice}{reasons.summary()}"
    )
    return next((code for code in _EXIT_CODE_LABELS if code in codes), 0)


def _get_label(line: _InputLine, code: int) -> str:
    if code == UNAVAILABLE and line.key is not None:
        return _UNFINISHED
    return _EXIT_CODE_LABELS.get(code, _COMMITTED)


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
    txid = line.txid or getattr(error, "txid", None)
    return (
        code,
        {"txid": None if txid is None else str(txid), "error": details},
        f"{_get_label(line, code)}: {shorten(sanitize(error, 1000))}",
    )


def _format_totals(ended: Counter[str], count: int | None) -> str:
    of = "" if count is None else f" of {count:,}"
    labels = (_UNFINISHED, *_EXIT_CODE_LABELS.values())
    others = "".join(f", {ended[label]:,} {label}" for label in labels if ended[label])
    return f"{ended[_COMMITTED]:,}{of} committed{others}"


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
    value = _parse_json(text, name)
    if isinstance(value, dict) and "key" in value:
        _raise_config_error(f'{name}: "key" is read only with --many; add that option, or use --key and --created-ms')
    return _parse_transaction(value, name)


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
    if isinstance(value, dict) and "branches" in value and (unknown := sorted(set(value) - {"branches"})):
        _raise_config_error(
            f"{where}: unknown field {unknown[0]!r:.60}; a transaction must have the key 'branches', and can have "
            "'locks'. With --many, it can also have 'key' and 'created_ms', or 'txid'"
        )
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
