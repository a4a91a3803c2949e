"""One participant that takes part in the transactions of several clusters.

The state has a part for each cluster, with the branches that this cluster has prepared. Each cluster has its own
worker, which uses the participant through a ``ClusterPart``. So a branch is finished only by the cluster that prepared
it, even after a crash, and two transactions with the same txid in two clusters are two branches.

The part of the first cluster is what the participant has stored if it has served only one cluster. The state also has
the id of each cluster by the name in its cluster.yaml. A cluster with that name and another id is refused, so that a
wrong address in the file cannot mix two clusters.

All parts have the identity of the state. Each cluster binds the participant's name to it.
"""

from __future__ import annotations

import abc
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Self

from raftcoord._internal.env import wall_ms
from raftcoord.errors import ConfigError, check
from raftcoord.participants.interface import Participant, Reply, Request, WrongCluster
from raftcoord.types import Payload, TxId, Vote

_log: Final = logging.getLogger("raftcoord.participants")

_POLL_MS: Final = 10
"""How often a part checks whether a call of another part has answered one of its requests, such as one that
waited for a lock.
"""


class SeveralClusters(Participant):
    """A participant that can store the branches of several clusters."""

    _has_threads = False
    """The result of ``_start_threads``."""

    @abc.abstractmethod
    def cluster_named(self, name: str) -> str:
        """The id of the cluster with this name, as ``name_cluster`` has stored it, or ""."""

    @abc.abstractmethod
    def name_of(self, cluster: str) -> str:
        """The name that ``name_cluster`` has stored for this id, or ""."""

    @abc.abstractmethod
    def name_cluster(self, name: str, cluster: str) -> None:
        """Store the id of the cluster ``name``, unless there is one."""

    @abc.abstractmethod
    def count_prepared(self) -> Mapping[str, int]:
        """The number of prepared branches by the id of their cluster."""

    @abc.abstractmethod
    def _use(self, name: str) -> None:
        """Use the part of the cluster ``name`` in this thread. "": the part of the cluster that ``join`` has stored."""

    @contextmanager
    def using(self, name: str) -> Iterator[Self]:
        """Select the branches of the cluster ``name`` for the duration of a ``with`` block."""
        self._use(name)
        try:
            yield self
        finally:
            self._use("")


class ClusterPart(Participant):
    """The participant ``whole`` for the cluster ``name``. All parts must be used in the same thread, unless
    ``whole`` has its own threads.

    ``is_first``: whether a state that has served one cluster until now belongs to this one. ``owners``: shared by all
    parts of a participant; for each request without a reply, the part that got it.
    """

    def __init__(self, whole: SeveralClusters, name: str, is_first: bool, owners: dict[int, ClusterPart]) -> None:
        self._whole = whole
        self._name = name
        self._is_first = is_first
        self._owners = owners
        self._open = 0
        self._replies: list[tuple[Request, Reply]] = []
        self._part: str | None = None
        self._on_reply: Callable[[], None] | None = None

    def identity(self) -> str:
        """The identity of the whole state."""
        return self._whole.identity()

    def cluster(self) -> str:
        """The id that the state has for the cluster of this name."""
        if known := self._whole.cluster_named(self._name):
            return known
        only = self._whole.cluster()
        return only if self._is_first and only and not self._whole.name_of(only) else ""

    def join(self, cluster: str) -> None:
        """Store the cluster's id for this name, or raise WrongCluster if there is another one."""
        known = self.cluster()
        if known not in ("", cluster):
            fix = "correct the addresses in its cluster.yaml"
            if self._whole.cluster_named(self._name):
                fix += ". If the cluster was re-created, give it a new name: raftcoord init --name NAME"
            else:
                fix += ". If the participant previously served another cluster, list that cluster's file first"
            raise WrongCluster(
                f"this participant's state belongs to cluster {known}, but {self._name!r} now refers to {cluster}: "
                f"{fix}"
            )
        # The name comes first. After a crash, a first part without a name would count as that of the first file.
        self._whole.name_cluster(self._name, cluster)
        if self._whole.cluster_named(self._name) != cluster:
            raise WrongCluster(
                f"another instance of this participant has just joined a different cluster with the name {self._name!r}"
            )
        with suppress(WrongCluster):  # the first part belongs to another cluster
            self._whole.join(cluster)
        self._part = "" if self._whole.cluster() == cluster else self._name
        if self._on_reply is not None:
            with self._whole.using(self._part) as whole:
                whole._start_threads(self._on_reply)

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """See ``Participant``."""
        with self._whole.using(self._joined()) as whole:
            return whole.prepare(txid, payload)

    def commit(self, txid: TxId) -> None:
        """See ``Participant``."""
        with self._whole.using(self._joined()) as whole:
            whole.commit(txid)

    def abort(self, txid: TxId) -> None:
        """See ``Participant``."""
        with self._whole.using(self._joined()) as whole:
            whole.abort(txid)

    def prepared(self) -> Collection[TxId]:
        """The txids of the branches that this cluster has prepared."""
        with self._whole.using(self._joined()) as whole:
            return whole.prepared()

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Serve the batch. Replies to requests of another cluster wait for the next call of its part."""
        for request in batch:
            self._owners[id(request)] = self
        self._open += len(batch)
        with self._whole.using(self._joined()) as whole:
            for request, reply in whole.run(batch):
                owner = self._owners.pop(id(request))
                owner._open -= 1
                owner._replies.append((request, reply))
        replies, self._replies = self._replies, []
        return replies

    def due_ms(self) -> int | None:
        """When the participant is due, and soon while one of its requests waits."""
        if self._replies:
            return wall_ms()
        with self._whole.using(self._joined()) as whole:
            due = whole.due_ms()
        if not self._open or self._whole._has_threads:
            return due
        soon = wall_ms() + _POLL_MS
        return soon if due is None else min(soon, due)

    def state_trouble(self) -> str:
        """Why the state cannot be used now."""
        return self._whole.state_trouble()

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        """The part is not known before ``join``, which passes ``on_reply`` on."""
        self._on_reply = on_reply
        return self._whole._has_threads

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        if self._part is None:
            return ()
        with self._whole.using(self._part) as whole:
            return whole._stop_threads()

    def _joined(self) -> str:
        check(self._part is not None, "a participant was used before it joined its cluster")
        assert self._part is not None
        return self._part


def cluster_shown(name: str, cluster: str) -> str:
    """The cluster with this id, for messages. ``name``: what ``name_of`` returned."""
    return f"cluster {name!r}" if name not in ("", cluster) else f"the cluster with the id {cluster!r}"


def warn_of_others(participant: Participant, name: str, clusters: Collection[str]) -> None:
    """Log a warning if participant ``name`` has prepared branches of others than the ``clusters`` that it is
    about to serve.

    The only cluster of a state has no name, and needs no warning: if another one is given, that is refused.
    """
    if not isinstance(participant, SeveralClusters):
        return
    served = {participant.cluster_named(each) for each in clusters}
    for cluster, count in participant.count_prepared().items():
        if cluster not in served and (called := participant.name_of(cluster)):
            _log.warning(
                "participant %s is not configured for %s, but still has prepared branches from that cluster (%d). The "
                "branches keep their locks until they are finished. To finish them, restart the participant with that "
                "cluster's cluster.yaml as well",
                name,
                cluster_shown(called, cluster),
                count,
            )


def parts_of(participant: Participant, clusters: Sequence[str]) -> list[Participant]:
    """The participant for each of the ``clusters``, which are names. Raises ConfigError if it can serve only one."""
    if isinstance(participant, SeveralClusters):
        if len(clusters) == 1 and participant.cluster_named(clusters[0]) in ("", participant.cluster()):
            return [participant]
        owners: dict[int, ClusterPart] = {}
        return [ClusterPart(participant, name, name == clusters[0], owners) for name in clusters]
    if len(clusters) > 1:
        raise ConfigError(
            f"{type(participant).__name__} supports only one cluster. Start one process for each cluster, each with "
            "its own state. Alternatively, derive from DatabaseParticipant, which supports several clusters"
        )
    return [participant]
