"""The interface of a participant, and the rules that every participant must follow.

A participant is a service that votes on its branch of a transaction and then carries out the decision. Derive from
``Participant``, follow the obligations below, and test your class with ``raftcoord.participants.conformance``.

The worker (``raftcoord.participants.worker``) calls all methods from one thread, one call at a time. They can be
``async def``, except ``state_trouble``; each call then has its own event loop. For one txid:

    identity()         once at each start, before anything else
    join(cluster)      once at each start, before the calls below
    prepare            may be repeated after a yes, because the reply can be lost
    commit or abort    once the outcome is decided; repeated until it returns, and perhaps again days later
    prepared()         at the start and every 30 seconds, to find branches in doubt

Obligations

1. ``prepare`` votes yes only after the branch is synced to disk. From then on only ``commit`` or ``abort`` ends the
   branch: no timeout, restart or lost connection may release its locks.
2. After a yes, never decide alone. Wait for the outcome; the worker gets it from any node.
3. ``commit`` of a prepared branch must succeed. If it cannot succeed now (the disk is full), raise an exception: it is
   called again. Return only when the effect is durable, because the coordinator then forgets the branch.
4. ``commit`` of a txid that is neither prepared nor committed here raises ``NotPrepared``. If it returned without an
   error, the transaction would count as complete although this part of it is missing.
5. ``abort`` of an unknown txid stores the txid as aborted (a tombstone), so that a ``prepare`` that arrives
   later gets a no.
6. All three can be repeated, and a repeated yes has the same result. A finished txid never runs again: its
   ``prepare`` gets a no.
7. A payload that cannot be understood gets a no with a reason. It raises no exception and changes nothing.
8. ``abort`` of a txid that is committed here raises ``AlreadyCommitted`` and changes nothing.
9. ``join`` durably stores the first cluster id that it gets, and raises ``WrongCluster`` for any other. Another cluster
   does not have this cluster's transactions, and would report ABORTED for a committed one.
10. ``identity`` returns 32 random hex digits that belong to the stored state. Generate them when the state is created,
    store them before you return them, and never change them. Instances that share the state return the same digits. The
    cluster accepts one identity per name, so that an empty or restored state cannot take over branches that it does not
    contain. A copy of the state has the same identity, so never run it while the original is running.

``raftcoord.core.participant.TABLE`` has the states and requests behind 4, 5, 6 and 8.
"""

from __future__ import annotations

import abc
import inspect
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from raftcoord._internal.user_code import run_to_end
from raftcoord.core.participant import ParticipantFailed
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError
from raftcoord.participants.functions import check_parameters
from raftcoord.types import Payload, TxId, Vote

__all__ = [
    "Abort",
    "AlreadyCommitted",
    "Commit",
    "NotPrepared",
    "Participant",
    "ParticipantFailed",
    "Prepare",
    "Reply",
    "Request",
    "WrongCluster",
    "check_methods",
    "failure_of",
]

_log = logging.getLogger("raftcoord.participants")


class NotPrepared(LocalProtocolError):
    """``commit`` was called for a transaction that is not prepared here. Nothing was changed; a person must
    investigate.
    """


class AlreadyCommitted(LocalProtocolError):
    """``abort`` was called for a transaction that is committed here. Nothing was changed."""


class WrongCluster(ConfigError):
    """The participant's stored state belongs to another cluster.

    Connect it to that cluster, or start with a new state.
    """


class Prepare(NamedTuple):
    """Vote on this branch.

    ``deadline_ms``: Unix time (ms) at which the transaction is aborted if the vote is missing.
    """

    txid: TxId
    payload: Payload
    deadline_ms: int


class Commit(NamedTuple):
    """The transaction is committed: make the branch's effects durable and visible."""

    txid: TxId


class Abort(NamedTuple):
    """The transaction is aborted: undo the branch, or refuse it in advance."""

    txid: TxId


Request = Prepare | Commit | Abort
"""A request that ``Participant.run`` handles."""
Reply = Vote | RaftcoordError | None
"""A Vote on Prepare, None for Commit and Abort, or the error if the request failed."""


class Participant(abc.ABC):
    """A service that takes part in transactions. Subclass it and implement the five abstract methods.

    ``run`` handles many requests at once, for participants that can share one sync among them. The numbered obligations
    are listed at the top of this module.
    """

    def identity(self) -> str:
        """The identity of the stored state: 32 hexadecimal digits (obligation 10).

        "" is what participants of older releases return. The cluster then accepts the participant only if its name
        belongs to no known state.
        """
        return ""

    def cluster(self) -> str:
        """The id of the cluster that the state belongs to, as ``join`` has stored it, or "".

        With it, a node notices a participant of another cluster that has the same name.
        """
        return ""

    @abc.abstractmethod
    def join(self, cluster: str) -> None:
        """Store the id of the cluster (16 hexadecimal digits), or raise WrongCluster (obligation 9).

        After a StorageError it is called again.
        """

    @abc.abstractmethod
    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Do the work so that it can still be committed or aborted, store that, and vote (obligation 1)."""

    @abc.abstractmethod
    def commit(self, txid: TxId) -> None:
        """Make the prepared work final, and store that. Raise NotPrepared if nothing was prepared (obligation 4)."""

    @abc.abstractmethod
    def abort(self, txid: TxId) -> None:
        """Undo the prepared work. If nothing was prepared, remember the txid, so that a late prepare is refused
        (obligation 5).

        Raise AlreadyCommitted if the work was committed (obligation 8).
        """

    @abc.abstractmethod
    def prepared(self) -> Collection[TxId]:
        """The txids of all branches that are prepared and have no outcome yet."""

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Handle several requests, in order. Override it to share one sync among them.

        Returns pairs of (request, reply) with the same request objects. Errors are replies too. An exception stops the
        worker, so raise one only if nothing can be served before a restart.

        To answer a request later, for example because it waits for a lock, leave it out and return it from a later
        call. Answer a Prepare no later than in the first call after its deadline. ``run`` is called with an empty list
        when the time ``due_ms`` has come.
        """
        return [(request, self._serve(request)) for request in batch]

    def due_ms(self) -> int | None:
        """When to call ``run([])`` for requests that wait (Unix time, ms); None if none waits."""
        return None

    def state_trouble(self) -> str:
        """Why the state cannot be used now, such as "the database is down"; "" if it can. The nodes show it
        to operators.

        It is called after each ``run`` and ``prepared``, from a different thread.
        """
        return ""

    def close(self) -> None:  # noqa: B027 - optional on purpose
        """Release connections and files. Prepared transactions stay prepared."""

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        """Return True if requests run in the participant's own threads, and its other methods are thread-safe.

        ``run`` then returns without waiting, and any thread calls ``on_reply`` when ``run([])`` has more to return.
        """
        return False

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        """Undo ``_start_threads``: drop the requests that have not started, and return the replies to the
        running ones.
        """
        return ()

    def _serve(self, request: Request) -> Reply:
        try:
            match request:
                case Prepare(txid, payload):
                    vote = run_to_end(self.prepare, txid, payload)
                    if not isinstance(vote, Vote | RaftcoordError):
                        raise TypeError(
                            f"prepare has returned {vote!r:.80}, and must return Vote.yes() or Vote.no(reason)"
                        )
                    return vote
                case Commit(txid):
                    run_to_end(self.commit, txid)
                case Abort(txid):
                    run_to_end(self.abort, txid)
        except Exception as error:
            return failure_of(self, request, error)
        return None


def failure_of(participant: Participant, request: Request, error: Exception) -> RaftcoordError:
    """The reply to a request that has raised ``error``. An unexpected error is logged."""
    if isinstance(error, RaftcoordError):
        return error
    _log.error("%s of transaction %s failed", type(request).__name__, request.txid, exc_info=error)
    return ParticipantFailed(f"{type(participant).__name__} failed with {type(error).__name__}: {error}; see its log")


_PARAMETERS: Final = {
    "identity": (),
    "cluster": (),
    "join": ("cluster",),
    "prepare": ("txid", "payload"),
    "commit": ("txid",),
    "abort": ("txid",),
    "prepared": (),
    "run": ("batch",),
    "due_ms": (),
    "state_trouble": (),
}


def check_methods(participant: Participant) -> None:
    """Raise LocalProtocolError if the worker cannot call a method of ``participant``."""
    for name, parameters in _PARAMETERS.items():
        check_parameters(getattr(participant, name), parameters)
    if inspect.iscoroutinefunction(participant.state_trouble):
        raise LocalProtocolError(
            f"{type(participant).__name__}.state_trouble is asynchronous, and must return at once; remove `async`"
        )
