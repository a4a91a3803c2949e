"""Runs a participant's functions as optimistic Redis transactions."""

from __future__ import annotations

import abc
import itertools
import logging
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, TypeVar

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import monotonic
from raftcoord.core.participant import Action, BranchState
from raftcoord.errors import ConfigError, StorageError
from raftcoord.participants import votes
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    Commit,
    NotPrepared,
    Prepare,
    Reply,
    Request,
)
from raftcoord.participants.managed import (
    GROUP_COMMIT_S,
    ManagedParticipant,
    clock_ms,
    outcome_transition,
    vote_from_record,
)
from raftcoord.participants.records import RETRY_DELAYS_S, DatabaseBusy
from raftcoord.participants.redis.commands import WatchedCommands
from raftcoord.participants.redis.connection import RedisConnections
from raftcoord.participants.redis.records import (
    BranchRecord,
    RedisRecords,
    WriteRejected,
    create_identity,
    read_identity,
)
from raftcoord.participants.stored import StoredBranch
from raftcoord.participants.votes import VoteNo
from raftcoord.types import TxId, Vote, validate_cluster_id

_T = TypeVar("_T")
_log: Final = logging.getLogger("raftcoord.participants")

_BACKOFF_S_MIN: Final = 0.0005
_BACKOFF_S_MAX: Final = 0.005


class RedisParticipant(ManagedParticipant):
    """A participant that stores its state in Redis or Valkey.

    Subclasses implement ``reserve``, ``confirm`` and ``cancel``. They can set ``payload`` and ``concurrency`` as in a
    ``DatabaseParticipant``. Any number of instances can share one server.

    Args:
        name: The participant's name.
        url: The primary's URL, which begins with redis://, rediss:// or unix://.
        check_durability: Pass False to accept a server whose settings can lose a vote, or that does not allow CONFIG.
        retention_ms: How long finished branches are kept. The default is one week.

    Raises:
        ConfigError: The server can lose a vote, is a replica, is part of a Redis Cluster, or refuses the login.
        StorageError: The server is unavailable.
    """

    _functions = MappingProxyType({Prepare: "reserve", Commit: "confirm", Abort: "cancel"})
    _first_parameter = "redis"

    def __init__(
        self, name: str, url: str, *, check_durability: bool = True, retention_ms: int = limits.PARTICIPANT_RETENTION_MS
    ) -> None:
        super().__init__(name, retention_ms)
        self._logged_refusal = ""
        self._redis_connections = RedisConnections(url, check_durability=check_durability)
        self._identity = self._redis_connections.run(lambda connection: create_identity(connection, name))

    @abc.abstractmethod
    def reserve(self, redis: Any, payload: Any) -> Any:
        """Reserve the resources that the transaction needs, so that ``confirm`` cannot fail.

        Args:
            redis: An object with redis-py's commands. Its writes are queued, and have no result.
            payload: The payload that the client sent for this branch.

        Returns:
            None, or a dict or dataclass that ``call`` returns to the client.

        Raises:
            VoteNo: The reservation is not possible. Any other exception is logged and also counts as a no vote.
        """

    @abc.abstractmethod
    def confirm(self, redis: Any, payload: Any) -> None:
        """Make the reservation final after the transaction commits.

        If this method raises an exception, the exception is logged and the call is retried. An optional third parameter
        receives the result of ``reserve``.
        """

    @abc.abstractmethod
    def cancel(self, redis: Any, payload: Any) -> None:
        """Release the reservation after the transaction aborts. The parameters are the same as for ``confirm``."""

    def identity(self) -> str:
        """Return the stored identity. If it changes, the other methods raise StorageError."""
        return self._with_records(lambda records: read_identity(records.connection, self._name)) or self._identity

    def cluster(self) -> str:
        """Return the id of the cluster that the state belongs to, or ""."""
        return self._with_records(RedisRecords.read_fields).get("cluster", "")

    def join(self, cluster: str) -> None:
        """Store the cluster's id, or raise WrongCluster if another one is stored."""
        validate_cluster_id(cluster)
        self._check_joined(cluster, self._with_records(lambda records: records.setdefault("cluster", cluster)))

    def cluster_named(self, name: str) -> str:
        """Return the id of the cluster with this name, or "" if none is stored."""
        return self._named_clusters().get(name, "")

    def name_of(self, cluster: str) -> str:
        """Return the stored name of the cluster with this id, or ""."""
        return next((name for name, each in self._named_clusters().items() if each == cluster), "")

    def name_cluster(self, name: str, cluster: str) -> None:
        """Store the id of the cluster ``name``, unless an id is already stored."""
        self._with_records(lambda records: records.setdefault(f"@{name}", validate_cluster_id(cluster)))

    def count_prepared(self) -> Mapping[str, int]:
        """Return the number of prepared branches for each cluster id."""
        counts = {}
        for name, cluster in {"": self.cluster(), **self._named_clusters()}.items():
            with self.using(name):
                if txids := self._with_records(RedisRecords.list_prepared):
                    counts[cluster] = len(txids)
        return counts

    def prepared(self) -> Collection[TxId]:
        """Return the txids of all prepared branches, and delete branches whose retention period has ended."""

        def read(records: RedisRecords) -> set[TxId]:
            records.prune_finished(clock_ms() - self._retention_ms)
            return records.list_prepared()

        return self._with_records(read)

    def close(self) -> None:
        """Close the connections. Prepared branches stay prepared."""
        self._request_dispatcher.close(wait=True)
        self._redis_connections.close()

    def _named_clusters(self) -> dict[str, str]:
        fields = self._with_records(RedisRecords.read_fields)
        return {field[1:]: cluster for field, cluster in fields.items() if field.startswith("@")}

    def _with_records(self, work: Callable[[RedisRecords], _T]) -> _T:
        """Call ``work`` with the records of the current cluster. Raises StorageError."""
        try:
            result = self._redis_connections.run(
                lambda each: work(RedisRecords(each, self._name, self._identity, self._current_call.cluster))
            )
        except ConfigError as error:
            why = str(error)
        else:
            self._logged_refusal = ""
            return result
        if why != self._logged_refusal:  # the worker logs only the first reason of an outage
            self._logged_refusal = why
            _log.error("participant %s refuses its server: %s", self._name, why)
        # The server was suitable at the start, so wait for the failover or the repair.
        raise StorageError(why)

    def _find_branch(self, txid: TxId) -> tuple[BranchState, str]:
        found = self._with_records(lambda records: records.find(txid, clock_ms(), self._retention_ms))
        return found.state, found.text

    def _serve_single(self, request: Request, delays_s: Sequence[float] = RETRY_DELAYS_S) -> Reply:
        limit_s = self._time_limit_s(request)
        if self._current_branches.is_served:  # the request is retried later, so that others need not wait for it
            limit_s = min(limit_s, GROUP_COMMIT_S + sum(delays_s))
        until = monotonic() + limit_s
        for attempt in itertools.count():
            is_valid, reply = self._with_records(lambda records: self._try_request(records, request))
            if is_valid:
                break
            if monotonic() >= until:
                raise DatabaseBusy(
                    f"other clients keep changing the keys that {self._functions[type(request)]} of participant "
                    f"{self._name} reads"
                )
            time.sleep(random.random() * backoff(attempt, _BACKOFF_S_MIN, _BACKOFF_S_MAX))
        if not isinstance(reply, Exception):
            return reply
        if not isinstance(request, Prepare):
            raise reply
        if isinstance(reply, VoteNo):
            return votes.refusal_vote(reply, self._name)
        return votes.failure_vote("reserve", self._name, reply)

    def _try_request(self, records: RedisRecords, request: Request) -> tuple[bool, Vote | Exception | None]:
        """Attempt the request as one optimistic transaction.

        Returns ``(is_valid, reply)``. If ``is_valid`` is False, there was a conflict and the caller must retry.
        """
        branch = records.find(request.txid, clock_ms(), self._retention_ms)
        try:
            if isinstance(request, Prepare):
                return self._try_prepare(records, request, branch)
            return self._try_outcome(records, request, branch)
        except (WriteRejected, NotPrepared, AlreadyCommitted) as error:
            return True, error

    def _try_prepare(
        self, records: RedisRecords, request: Prepare, branch: BranchRecord
    ) -> tuple[bool, Vote | Exception]:
        if (vote := vote_from_record(request, branch.state, branch.text)) is not None:
            return True, vote
        if request.deadline_ms <= clock_ms():
            return True, votes.late_vote()
        commands = WatchedCommands(records.connection)
        try:
            stored, payload = self._new_branch(request)
            if (
                result := self._validate_reserve_result(self._call_user_function(None, request, commands, payload))
            ) is not None:
                stored = self._with_result(stored, result)
        except Exception as error:  # the error counts only if the function's reads were consistent
            return records.apply(branch), error
        finally:
            writes = commands.finish()
        if request.deadline_ms <= clock_ms():
            records.apply(branch)  # ends the WATCH
            return True, votes.late_vote()
        return records.add(branch, stored.text, writes), Vote.yes(stored.plain_result())

    def _try_outcome(
        self, records: RedisRecords, request: Commit | Abort, branch: BranchRecord
    ) -> tuple[bool, Exception | None]:
        action, state = outcome_transition(request, branch.state)
        if action is Action.DONE:
            return True, None
        commands = WatchedCommands(records.connection)
        try:
            if action is not Action.TOMBSTONE:
                self._finish_with_connection(None, request, commands, StoredBranch.parse(branch.text))
        except Exception as error:
            return records.apply(branch), error
        finally:
            writes = commands.finish()
        return records.end(branch, state, clock_ms(), writes), None
