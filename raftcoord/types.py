"""Transactions, branches and outcomes as immutable values, which are checked when they are created."""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple, NewType, Self, TypeGuard, TypeVar, TypeVarTuple, cast
from uuid import UUID

from raftcoord import limits
from raftcoord._internal import uuid7
from raftcoord._internal.abort_reasons import cause_of
from raftcoord._internal.env import wall_ms
from raftcoord.errors import (
    AbortCause,
    Aborted,
    ForgottenTxid,
    InDoubt,
    LocalProtocolError,
    RaftcoordError,
    code_of,
    with_code,
)

__all__ = [
    "Answer",
    "Branch",
    "NoOutcome",
    "NodeName",
    "Outcome",
    "Payload",
    "State",
    "TxId",
    "Verdict",
    "Vote",
    "VoteKind",
]

NodeName = NewType("NodeName", str)
"""A node's name in cluster.yaml: [a-z0-9-], 1 to 32 characters."""

Branch = NewType("Branch", str)
"""One participant's part of a transaction, named by the participant: [a-z0-9-], 1 to 32 characters."""

_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?", re.ASCII)
_HEX32: Final = re.compile(r"[0-9a-fA-F]{32}", re.ASCII)
_CLUSTER: Final = re.compile(r"[0-9a-f]{16}", re.ASCII)
_IDENTITY: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)


def checked_name(value: object, what: str) -> str:
    """``value`` if it is a valid name. Otherwise LocalProtocolError, which describes valid names."""
    if not isinstance(value, str) or len(value) > limits.NAME_LENGTH_MAX or _NAME.fullmatch(value) is None:
        raise LocalProtocolError(
            f"{what} {_short(value)} is not a name: use 1 to {limits.NAME_LENGTH_MAX} characters of a-z, 0-9 and '-', "
            "with a letter or digit first and last"
        )
    return value


def checked_branch(value: object) -> Branch:
    """``value`` as a branch name, or LocalProtocolError."""
    return Branch(checked_name(value, "branch"))


def checked_cluster_id(value: object) -> str:
    """``value`` as a cluster id (16 hex digits), or LocalProtocolError."""
    if not isinstance(value, str) or _CLUSTER.fullmatch(value) is None:
        raise LocalProtocolError(f"{_short(value)} is not a cluster id: 16 lower-case hex digits")
    return value


def is_identity(value: object) -> TypeGuard[str]:
    """Whether it has the form of an identity (32 hex digits) of a node's data or a participant's state."""
    return type(value) is str and _IDENTITY.fullmatch(value) is not None


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


class TxId(bytes):
    """The id of a transaction: a UUIDv7 (RFC 9562) of 16 bytes, written as 32 hexadecimal digits. Ids sort by time."""

    __slots__ = ()

    def __new__(cls, raw: bytes) -> Self:
        """Raise LocalProtocolError unless ``raw`` is 16 bytes with the version and variant bits of a UUIDv7."""
        if not isinstance(raw, bytes) or len(raw) != 16 or raw[6] >> 4 != 7 or raw[8] >> 6 != 2:
            raise LocalProtocolError(
                f"{_short(raw.hex() if isinstance(raw, bytes) else raw)} is not a txid: a txid is a UUIDv7, written "
                "as 32 hex digits"
            )
        return super().__new__(cls, raw)

    @classmethod
    def new(cls, ms: int | None = None, random_bytes: bytes | None = None) -> Self:
        """A new id. ``ms``: Unix time in milliseconds, now if not given. ``random_bytes``: 10 bytes, random
        if not given.

        Without ``random_bytes``, the ids of one process are strictly increasing.
        """
        if random_bytes is None and ms is None:
            return _new_bytes(cls, uuid7.new())
        ms = wall_ms() if ms is None else ms
        tail = os.urandom(10) if random_bytes is None else random_bytes
        return cls(uuid7.made(ms, int.from_bytes(tail, "big")))

    @classmethod
    def parse(cls, text: object) -> Self:
        """The id from any form in which programs and databases store it. LocalProtocolError for anything else.

        Valid are 32 hexadecimal digits with or without the hyphens of a UUID, as text or ASCII bytes; a ``uuid.UUID``;
        and the 16 bytes.
        """
        if isinstance(text, cls):
            return text
        kept = text
        if isinstance(kept, UUID):
            kept = kept.bytes
        if isinstance(kept, (bytes, bytearray, memoryview)):
            kept = bytes(kept)
            if len(kept) == 16:
                return cls(kept)
            kept = kept.decode("ascii", "replace")
        digits = kept.replace("-", "") if isinstance(kept, str) else ""
        if _HEX32.fullmatch(digits) is None:
            raise LocalProtocolError(f"{_short(text)} is not a txid: a txid is a UUIDv7, written as 32 hex digits")
        return cls(bytes.fromhex(digits))

    @property
    def ms(self) -> int:
        """The time at which the id was created (Unix time, ms)."""
        return int.from_bytes(self[:6])

    def __str__(self) -> str:
        return self.hex()

    def __repr__(self) -> str:
        return f"TxId({self.hex()})"


_new_bytes: Final = bytes.__new__


def received_txid(raw: object) -> TxId:
    """``TxId(raw)`` for data from the network, in two thirds of the time. Every decision passes here on every node."""
    if type(raw) is bytes and len(raw) == 16 and raw[6] >> 4 == 7 and raw[8] >> 6 == 2:
        return _new_bytes(TxId, raw)
    return TxId(raw)  # type: ignore[arg-type]  # raises an error that says what is wrong


_VERSIONS: Final = bytes(range(0x70, 0x80))
_VARIANTS: Final = bytes(range(0x80, 0xC0))
"""Valid values of byte 6 and of byte 8."""


def txids_of(raw: Sequence[object]) -> list[TxId] | None:
    """``received_txid`` of each value, many at a time; None if one of them is not a txid."""
    if set(map(type, raw)) != {bytes} or set(map(len, values := cast("Sequence[bytes]", raw))) != {16}:
        return None
    joined = b"".join(values)
    if joined[6::16].translate(None, _VERSIONS) or joined[8::16].translate(None, _VARIANTS):
        return None
    return list(map(_new_bytes, repeat(TxId), values))


_Fields = TypeVarTuple("_Fields")
_Made = TypeVar("_Made", bound=tuple[Any, ...])


def maker(kind: Callable[[*_Fields], _Made]) -> Callable[[tuple[*_Fields]], _Made]:
    """A function that creates a ``kind`` from the tuple of all its fields.

    ``kind``: a NamedTuple that is created for every decision.

    Calling the class takes nearly twice as long. Type checkers still compare the fields.
    """
    return partial(tuple.__new__, cast("type[_Made]", kind))


BranchesByTxid = tuple[tuple[TxId, tuple[str, ...]], ...]
"""Pairs of a transaction and some of its branches."""


def first_txid_of(ms: int) -> bytes:
    """The 16 bytes that sort at or before every txid of the millisecond ``ms`` and after every earlier one."""
    return (ms << 80).to_bytes(16, "big")


class Verdict(enum.IntEnum):
    """The decision that is proposed for a transaction.

    The values are sent over the network and stored: never change them.
    """

    ABORT = 0
    """Undo it everywhere."""
    COMMIT = 1
    """Every branch is prepared: commit it."""


VERDICTS: Final = {int(verdict): verdict for verdict in Verdict}
"""By the stored number."""


class State(enum.IntEnum):
    """The state of a transaction. The values are sent over the network: never change them.

    COMMITTED is true and ABORTED is false. UNDECIDED and FORGOTTEN are not outcomes, so ``if state`` raises
    LocalProtocolError for them.
    """

    ABORTED = 0
    """Final: every branch has rolled back, or will."""
    COMMITTED = 1
    """Final: every branch has committed, or will."""
    UNDECIDED = 2
    """It had no outcome when the node answered. It may have one now."""
    FORGOTTEN = 3
    """Its outcome is no longer known: it is older than the retention, or its decision was lost with the disks
    of a majority.
    """

    def __str__(self) -> str:
        return self.name

    def __bool__(self) -> bool:
        if self > State.COMMITTED:
            raise LocalProtocolError(f"{self} is neither committed nor aborted; compare the state with State.{self}")
        return self is State.COMMITTED


@dataclass(frozen=True, slots=True)
class Answer:
    """The state of a transaction at the position (``term``, ``index``) of the replicated log.

    ``state`` is COMMITTED, ABORTED (both are final), UNDECIDED or FORGOTTEN. ``reason`` explains an abort or a
    forgotten outcome. After an abort, ``branch``, ``cause`` and ``code`` are those of Outcome. FORGOTTEN has the
    ``code`` "lost" if the decision may have been lost with the disks of the nodes.

    ``if answer`` is true for a commit and false for an abort. It raises InDoubt if the transaction is not decided yet,
    and ForgottenTxid if its outcome was forgotten, so that a program does not mistake either for an abort.
    """

    txid: TxId
    state: State
    reason: str
    term: int
    index: int
    branch: str | None = field(default=None, compare=False)
    cause: AbortCause | None = field(default=None, compare=False)
    code: str | None = field(default=None, compare=False)

    @property
    def final(self) -> bool:
        """Whether this is an outcome, which never changes."""
        return self.state in (State.COMMITTED, State.ABORTED)

    def __bool__(self) -> bool:
        if self.state is State.UNDECIDED:
            raise InDoubt(self.txid, f"it was not decided as of term {self.term}, index {self.index}")
        if self.state is State.FORGOTTEN:
            raise ForgottenTxid(
                f"whether transaction {self.txid} was committed is no longer known: {self.reason}", self.txid
            )
        return self.state is State.COMMITTED


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a transaction, as recorded in the ledger at (``term``, ``index``). It never changes.

    ``if outcome`` is true for a commit. After an abort, ``reason`` says why, and ``branch`` names the database or
    service that caused it, or is None. ``cause`` is the machine-readable reason, or None for a commit. ``code`` is the
    code that a participant gave with its no vote, such as ``sold-out``, or None.
    """

    txid: TxId
    committed: bool
    reason: str
    term: int
    index: int
    branch: str | None = None
    cause: AbortCause | None = field(default=None, compare=False)
    code: str | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if not self.committed and self.cause is None:  # created with the arguments of an earlier release
            object.__setattr__(self, "cause", cause_of(self.reason, self.branch))
            object.__setattr__(self, "code", code_of(self.reason))

    @property
    def state(self) -> State:
        """State.COMMITTED or State.ABORTED."""
        return State.COMMITTED if self.committed else State.ABORTED

    def __bool__(self) -> bool:
        return self.committed

    def raise_if_aborted(self) -> None:
        """Raise Aborted if the transaction was aborted."""
        if not self.committed:
            raise Aborted(self.txid, self.reason, self.branch, self.cause or AbortCause.OTHER, self.code)


@dataclass(frozen=True, slots=True)
class NoOutcome:
    """The result of ``submit_many`` for a transaction for which ``submit`` would have raised ``error``.

    ``if result`` is false if nothing was done. If the transaction may have been committed, ``if result`` raises
    ``error``, so that a program does not mistake it for an abort and repeat it.
    """

    error: RaftcoordError

    def __bool__(self) -> bool:
        if isinstance(self.error, (InDoubt, ForgottenTxid)):
            raise self.error
        return False


Payload = Any
"""Data for a participant: None, bool, int, float, str, bytes, and lists and dicts of them.

The keys of a dict are str.
"""


class VoteKind(enum.IntEnum):
    """The kinds of votes. The values are sent over the network: never change them."""

    NO = 0
    """The branch cannot commit, and keeps nothing."""
    YES = 1
    """The branch is prepared."""
    READ_ONLY = 2
    """The branch has changed nothing."""


class _VoteFields(NamedTuple):
    kind: VoteKind
    reason: str = ""
    result: Payload = None
    cause: AbortCause = AbortCause.VOTED_NO
    code: str | None = None


class Vote(_VoteFields):
    """A participant's vote: ``Vote.yes()``, ``Vote.no("why")`` or ``Vote.read_only()``. ``if vote`` is false for a no.

    ``cause`` and ``code`` explain a no to programs.
    """

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        """Kind and reason only, because programs unpack a vote as a pair."""
        return iter((self.kind, self.reason))

    # The inherited versions of the next three methods iterate over the tuple, and would lose the other fields.

    def __reduce__(self) -> tuple[Any, ...]:
        return Vote, self[:]

    def _asdict(self) -> dict[str, Any]:
        return dict(zip(self._fields, self[:], strict=True))

    def _replace(self, /, **changes: Any) -> Self:
        return type(self)(**self._asdict() | changes)

    __replace__ = _replace

    def __bool__(self) -> bool:
        return self.kind is not VoteKind.NO

    @classmethod
    def yes(cls, result: Payload = None) -> Vote:
        """The participant has stored the work and can commit or abort it, even after a restart. It waits for
        the outcome.

        ``result``: what ``tx.call`` returns, and what the later steps of a saga receive.
        """
        return _YES if result is None else cls(VoteKind.YES, "", result)

    @classmethod
    def no(cls, reason: str, code: str | None = None, *, cause: AbortCause = AbortCause.VOTED_NO) -> Vote:
        """The participant cannot do the work, and keeps nothing of it. The client gets ``reason``, cut at
        500 characters.

        ``code``: a machine-readable reason, such as ``sold-out``: up to 40 letters, digits, ``.``, ``_`` and ``-``.
        ``cause``: pass ``AbortCause.UNAVAILABLE`` if the same request may succeed later; ``Client.run``
        then retries it.
        """
        return cls(VoteKind.NO, with_code(reason, code)[: limits.REASON_LENGTH_MAX], None, cause, code or None)

    @classmethod
    def read_only(cls) -> Vote:
        """The participant changed nothing and holds no locks, so it does not need the outcome."""
        return _READ_ONLY


_YES: Final = Vote(VoteKind.YES)
_READ_ONLY: Final = Vote(VoteKind.READ_ONLY)


class TxnStatus(NamedTuple):
    """The status of a transaction as of (term, index). ``branch``: the one that caused an abort, or "".

    ``cause``: of an abort, else None. ``code``: see Answer.
    """

    state: State
    reason: str
    branch: str
    term: int
    index: int  # type: ignore[assignment]
    cause: AbortCause | None = None
    code: str | None = None


class TicketState(enum.IntEnum):
    """The values are in the log and on the wire. Never change them."""

    WAITING = 0
    HELD = 1
    DEADLOCK = 2
    """It lost its place, to end a deadlock."""
    BROKEN = 3
    """An operator took the lock away."""
    GONE = 4
    """There is no such ticket, or its lease has ended."""
    WOUNDED = 5
    """A program that began earlier took the lock away."""


class Cause(enum.Enum):
    """The labels of the metric raftcoord_aborts_total that exist from the start of a node. Programs use AbortCause."""

    VOTED_NO = "voted_no"
    NO_VOTE = VOTED_NO
    """The former name of VOTED_NO."""
    SILENCE = "no_answer"
    LOST = "connection_lost"
    ABSENT = "not_connected"
    LOCKS = "locks"
    """It did not get its locks."""
    ASKED = "decided_elsewhere"
    """It was undecided when a participant or an operator asked for its outcome."""
