"""Errors. They tell a program whether anything was done, and who can fix the cause.

    Aborted       nothing was changed, on any participant
    Refused       your own code refused the request; nothing was changed
    Declined      one participant did nothing; the transaction in which it was called is still open
    InDoubt       unknown: it has the txid; ask ``resolve(txid)`` later
    Unavailable   nothing was done; try again
    Overloaded    nothing was done; try again, more slowly
    NotLocked     a lock was not free in time, and is not held
    LockLost      a lock was held, and another program may hold it now

    ConfigError          the operator can fix it: cluster.yaml, a directory, a port
    LocalProtocolError   the calling program: an invalid txid or name, a txid that was used twice
    RemoteProtocolError  the other end of a connection
    CorruptionError      the disk, or a program that wrote to it
    StorageError         the disk: full, read-only, failing

Each message has one or two sentences: what happened, to which object, and what to do next.
"""

from __future__ import annotations

import difflib
import enum
import re
from collections.abc import Iterable
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeGuard

if TYPE_CHECKING:
    from raftcoord.types import TxId

__all__ = [
    "AbortCause",
    "Aborted",
    "ConfigError",
    "CorruptionError",
    "Deadlock",
    "DecisionLost",
    "Declined",
    "ForgottenTxid",
    "FutureTxid",
    "Halt",
    "InDoubt",
    "KeyReused",
    "LocalProtocolError",
    "LockLost",
    "NoMember",
    "NotKnown",
    "NotLocked",
    "NotTrusted",
    "NotYet",
    "Overloaded",
    "ParticipantUnavailable",
    "ProtocolError",
    "RaftcoordError",
    "Refused",
    "RemoteProtocolError",
    "RequestInProgress",
    "StorageError",
    "Superseded",
    "TxidUsed",
    "Unavailable",
    "VoteMissing",
]


class RaftcoordError(Exception):
    """The base class of raftcoord's exceptions. It can be pickled and copied, with all its attributes."""

    def __reduce__(self) -> tuple[Any, ...]:
        """``Exception`` would call the class with only the message, but ``Aborted`` and others need more arguments."""
        return _rebuilt, (type(self), self.args), self.__dict__


def _rebuilt(kind: type[RaftcoordError], args: tuple[Any, ...]) -> RaftcoordError:
    return kind.__new__(kind, *args)


class AbortCause(enum.StrEnum):
    """The machine-readable cause of an abort.

    ``retryable`` says whether the same transaction may succeed later. The values are stored and sent over the network:
    never change them.
    """

    VOTED_NO = "voted-no"
    """A participant voted no, for example because an item is sold out."""
    NO_ANSWER = "no-answer"
    """A participant did not vote in time."""
    CONNECTION_LOST = "connection-lost"
    """The connection to a participant was lost before its vote arrived."""
    PARTICIPANT_FAILED = "participant-failed"
    """The code of a participant raised an exception. The participant's log has the traceback."""
    DECIDED_ELSEWHERE = "decided-elsewhere"
    """A participant, a resolver or an operator asked for the outcome before the transaction was decided."""

    DEADLOCK = "deadlock"
    """A database, or the cluster's lock table, ended a deadlock by aborting it."""
    LOCKED = "locked"
    """A wait for a lock timed out."""
    SERIALIZATION = "serialization"
    """It could not be serialized with a concurrent transaction."""
    NOT_CONNECTED = "not-connected"
    """A participant was not connected, or the connection to a database was lost before the decision."""
    TIMEOUT = "timeout"
    """It reached its timeout before the decision."""
    UNAVAILABLE = "unavailable"
    """No node accepted the decision, or a participant had no capacity."""
    EXHAUSTED = "exhausted"
    """A database has reached a limit, such as its number of prepared transactions. An operator can raise the limit."""
    REFUSED = "refused"
    """A database refused to commit it, for example because of a constraint."""
    OTHER = "other"
    """Only ``reason`` has more information."""

    @property
    def retryable(self) -> bool:
        """Whether the same transaction may succeed later.

        ``Client.run`` retries it, and the web integrations answer 503.
        """
        return self not in (AbortCause.VOTED_NO, AbortCause.REFUSED)


_CAUSES: Final = {cause.value: cause for cause in AbortCause}


def cause_named(value: object) -> AbortCause:
    """The cause with this stored or received value. A cause that a later release has added is OTHER."""
    return _CAUSES.get(value, AbortCause.OTHER) if isinstance(value, str) else AbortCause.OTHER


CODE_LENGTH_MAX: Final = 40
CODE_PATTERN: Final = f"[A-Za-z0-9][A-Za-z0-9._-]{{0,{CODE_LENGTH_MAX - 1}}}"
_CODE: Final = re.compile(CODE_PATTERN)
_CODE_PREFIX: Final = re.compile(rf"\[({_CODE.pattern})\] ")


def with_code(reason: str, code: str | None) -> str:
    """``reason`` with the participant's code in front: ``[sold-out] there is no tea left``. ValueError for an
    invalid code.

    The code also travels as a field. The copy in the text is for people, and for releases before cluster version 6.
    """
    if not code:
        return reason
    if not is_code(code):
        raise ValueError(f"the code {code!r} must have 1 to 40 letters, digits, '.', '_' or '-', such as 'sold-out'")
    return f"[{code}] {reason}"


def is_code(value: object) -> TypeGuard[str]:
    """Whether ``value`` has the form of a participant's code."""
    return isinstance(value, str) and _CODE.fullmatch(value) is not None


def code_of(reason: str) -> str | None:
    """The participant's code in a reason that has no separate code, or None."""
    found = _CODE_PREFIX.match(reason)
    return found and found[1]


class Aborted(RaftcoordError):
    """The transaction was aborted. Its changes are rolled back in every database and service.

    ``txid``: the transaction. ``reason``: a readable explanation. ``cause``: an AbortCause. ``branch``: the database or
    service that caused the abort, or None. ``code``: the participant's code, such as ``sold-out``, or None. If a
    database refused the transaction, ``__cause__`` is the error of its driver. To try again, start a new transaction.
    """

    def __init__(
        self,
        txid: TxId,
        reason: str,
        branch: str | None = None,
        cause: AbortCause = AbortCause.OTHER,
        code: str | EllipsisType | None = ...,
    ) -> None:
        where = f" by branch {branch!r}" if branch else ""
        super().__init__(f"transaction {txid} was aborted{where}: {reason}")
        self.txid = txid
        self.reason = reason
        self.branch = branch
        self.cause = cause
        self.code = code_of(reason) if isinstance(code, EllipsisType) else code


class Refused(Exception):
    """The base class for your application's refusals, such as a declined card. Raise it in a transaction or a step.

        class CardDeclined(raftcoord.Refused):
            status = 402

    The transaction is rolled back and not retried, and the caller gets the exception unchanged. The ledger records the
    abort with ``code`` and the message, so keep personal data out of the message. A step that raises it is not undone.
    """

    code: str = "Refused"
    """The code of the abort: 1 to 40 letters, digits, '.', '_' or '-'. The default is the name of the class."""
    status: int = 409
    """The HTTP status with which the web integrations answer."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "code" not in vars(cls):
            cls.code = re.sub("[^A-Za-z0-9_]", "", cls.__name__).lstrip("_")[:CODE_LENGTH_MAX] or "Refused"
        elif isinstance(cls.code, str) and not is_code(cls.code):
            raise ValueError(f"the code {cls.code!r} must have 1 to 40 letters, digits, '.', '_' or '-'")


class Declined(RaftcoordError):
    """A participant that was called inside a transaction voted no. The transaction is still open.

    ``participant``: its name. ``reason``: why, as the participant reported it. ``txid``: the transaction. The
    participant has kept nothing, so you can catch this exception and continue without it. If the exception leaves the
    block, the transaction is aborted.

    ``code``: the participant's code, such as ``sold-out``, or None. ``cause``: VOTED_NO, or PARTICIPANT_FAILED if the
    participant's function raised an exception and was rolled back.
    """

    cause = AbortCause.VOTED_NO

    def __init__(
        self,
        participant: str,
        reason: str,
        txid: TxId | None = None,
        cause: AbortCause = AbortCause.VOTED_NO,
        code: str | EllipsisType | None = ...,
    ) -> None:
        super().__init__(f"participant {participant!r} declined: {reason or 'it gave no reason'}")
        self.txid = txid
        self.participant = participant
        self.reason = reason
        self.cause = cause
        self.code = code_of(reason) if isinstance(code, EllipsisType) else code


class InDoubt(RaftcoordError):
    """The outcome of the transaction is not known yet: it may be committed.

    Do not repeat the transaction. Ask ``Client.resolve(txid)`` for its outcome; every node can answer. ``txid``: the
    transaction. ``why``: what went wrong.
    """

    def __init__(self, txid: TxId, why: str) -> None:
        super().__init__(
            f"the outcome of transaction {txid} is in doubt: {why}. "
            f"Do not repeat it; ask for its outcome: raftcoord txn resolve {txid}"
        )
        self.txid = txid
        self.why = why


class DecisionLost(InDoubt):
    """The decision may have been lost with the disks of a majority of the nodes.

    An operator must record the outcome.
    """


class VoteMissing(InDoubt):
    """A participant was called and sent no vote, so it may be prepared. ``cause``: why the vote is missing."""

    def __init__(self, txid: TxId, why: str, cause: AbortCause) -> None:
        super().__init__(txid, why)
        self.cause = cause


class NotKnown(RaftcoordError):
    """The leader received a proposal and did not confirm it in time.

    It may still be applied, so ask for the outcome.
    """

    def __init__(self) -> None:
        super().__init__(
            "the leader received the proposal and did not confirm it in time; its outcome is not known yet"
        )


class Unavailable(RaftcoordError):
    """No node, or no majority of the nodes, could be reached. Nothing was done, so it is safe to try again.

    ``txid``: the transaction that the request was about, or None.
    """

    txid: TxId | None = None


class ParticipantUnavailable(Unavailable):
    """A participant that was called could not take the request now, and did nothing. The transaction is still open.

    ``participant``: its name. ``cause`` and ``code``: as in Aborted.
    """

    def __init__(self, message: str, txid: TxId, participant: str, cause: AbortCause, code: str | None = None) -> None:
        super().__init__(message)
        self.txid = txid
        self.participant = participant
        self.cause = cause
        self.code = code


class RequestInProgress(Unavailable):
    """Another transaction with the same key is still running, so this call did nothing. Repeat it later."""


class NotYet(Unavailable):
    """Nothing was done, and a retry fails until an operator has done what the message says."""


class Overloaded(RaftcoordError):
    """A queue is full, and nothing was done. Try again after a pause."""


class NotLocked(RaftcoordError):
    """The wait for the lock timed out. The program neither holds the lock nor waits for it."""


class Deadlock(NotLocked):
    """Several programs held locks and waited for each other.

    This one started last and must give up. The message names all of them.

    Release the locks that you hold (leaving their ``with`` blocks does that), and start again. Locks that are taken
    together with ``Client.locks`` cannot deadlock.
    """


class LockLost(RaftcoordError):
    """This program held the lock and has lost it: it could not renew its lease in time, or an operator
    released the lock.

    Another program may hold it now. Databases refuse late writes only if the transaction uses ``fence``.
    """


class ConfigError(RaftcoordError):
    """cluster.yaml, a directory, a port or an option is wrong. Nothing was changed."""


class ProtocolError(RaftcoordError):
    """A message or a call was invalid. The two subclasses say on which side."""


class LocalProtocolError(ProtocolError):
    """The API was used incorrectly, for example with an invalid argument. Nothing was changed."""


class KeyReused(LocalProtocolError):
    """The key was used for a request with another fingerprint. Nothing was done."""


class NotTrusted(ConfigError):
    """A certificate or token is missing, invalid, or does not allow the request. Nothing was done."""


class NoMember(ConfigError):
    """A member of the cluster refused a node that is not, or no longer, a member."""


class Superseded(NoMember):
    """A node that missed the recovery of its cluster was refused by a node that took part. It must stop."""


class FutureTxid(LocalProtocolError):
    """The time in a txid is ahead of the clock it was compared with, so one of the two clocks is wrong.

    Nothing was done.
    """


class ForgottenTxid(LocalProtocolError):
    """The transaction is so old that the cluster has deleted its outcome.

    It may have been committed. This call changed nothing. ``txid``: the transaction.
    """

    def __init__(self, message: str = "", txid: TxId | None = None) -> None:
        super().__init__(message)
        self.txid = txid


class TxidUsed(LocalProtocolError):
    """The txid belongs to another transaction, which may still be running. ``recorded``: its outcome, if it has one."""

    def __init__(self, message: str, txid: TxId, recorded: tuple[Any, ...] | None = None) -> None:
        super().__init__(message)
        self.txid = txid
        self.recorded = recorded


class RemoteProtocolError(ProtocolError):
    """The other end of a connection sent something invalid. That connection is closed; others stay open."""


class CorruptionError(RaftcoordError):
    """Stored data is damaged. The node stops, and the message says how to replace its data."""


class StorageError(RaftcoordError):
    """The disk refused a write or a sync. The node stops, because the state of its files is unknown."""


class Halt(RaftcoordError):
    """A node found an error after which it cannot continue safely, and stops. The message is for the operator."""


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """``; did you mean 'NAME'?`` with the most similar of ``known``, or ""."""
    close = difflib.get_close_matches(name, list(known), 1)
    return f"; did you mean {close[0]!r}?" if close else ""


def check(condition: bool, what: str) -> None:
    """Assert an invariant. Unlike ``assert``, this also runs with ``python -O``."""
    if not condition:
        broken(what)


def broken(what: str) -> NoReturn:
    """Stop the node because an invariant does not hold; ``what`` names it."""
    raise Halt(f"invariant broken: {what}. This is a bug in raftcoord; keep the data directory and report it")
