"""Lets one participant serve several clusters.

The participant's state has one part per cluster, which holds that cluster's branches. Each cluster has its own worker,
which accesses the participant through a ``ClusterPart``. A branch is therefore finished only by the cluster that
prepared it, even after a crash, and equal txids from two clusters do not collide.

The first cluster's part uses the single-cluster storage layout. The state also maps each cluster's name in cluster.yaml
to its id. A cluster with a known name but a different id is refused, so that a wrong address cannot mix up two
clusters.

All parts share the state's identity, and each cluster binds the participant's name to that identity.
"""

import abc
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, Self

from raftcoord._internal.env import wall_ms
from raftcoord.core.participant import COPY_ADVICE
from raftcoord.errors import ConfigError, check
from raftcoord.participants.interface import GetClient, Participant, Reply, Request, WrongCluster
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.running_calls import RunningCalls
from raftcoord.types import Payload, TxId, Vote

_log: Final = logging.getLogger("raftcoord.participants")

_POLL_MS: Final = 10
"""The polling interval for deferred replies.

Polling is needed because another cluster's batch can release a lock and complete a waiting request.
"""


class SeveralClusters(Participant):
    """A participant that can store the branches of several clusters."""

    _reconnects_by_itself = True
    _has_threads = False
    """Whether requests run in the participant's own threads; see ``_start_threads``."""

    @abc.abstractmethod
    def cluster_named(self, name: str) -> str:
        """Return the id of the cluster with this name, or "" if none is stored."""

    @abc.abstractmethod
    def name_of(self, cluster: str) -> str:
        """Return the name that ``name_cluster`` has stored for this id, or ""."""

    @abc.abstractmethod
    def name_cluster(self, name: str, cluster: str) -> None:
        """Store the id of the cluster ``name``, unless an id is already stored."""

    @abc.abstractmethod
    def count_prepared(self) -> Mapping[str, int]:
        """Return the number of prepared branches for each cluster id."""

    @abc.abstractmethod
    def _select_cluster(self, name: str) -> None:
        """Select the cluster ``name`` for subsequent calls. A participant with threads keeps a selection for each.

        An empty name selects the cluster whose id was stored by ``join``.
        """

    @contextmanager
    def using(self, name: str) -> Iterator[Self]:
        """Select the branches of the cluster ``name`` for the duration of a ``with`` block."""
        self._select_cluster(name)
        try:
            yield self
        finally:
            self._select_cluster("")


class ClusterPart(Participant):
    """A view of the participant ``whole`` that is limited to the cluster ``name``.

    Each cluster has one such view, called a part. All parts must be used from the same thread, unless ``whole`` runs
    requests in its own threads. That includes the methods that only read, because they select a cluster too.

    If ``is_first`` is true, this part takes over any state that the participant stored while it served only one
    cluster. ``owners`` maps each pending request to the part that received it, and is shared by all parts.
    """

    _reconnects_by_itself = True

    def __init__(self, whole: SeveralClusters, name: str, is_first: bool, owners: dict[int, ClusterPart]) -> None:
        self._whole = whole
        self._can_return_payloads = whole._can_return_payloads
        self._reports_repeats = whole._reports_repeats
        self._parallel_calls = whole._parallel_calls
        self._calls_service = whole._calls_service
        self._name = name
        self._is_first = is_first
        self._owners = owners
        self._open = 0
        self._replies: list[tuple[Request, Reply]] = []
        self._part: str | None = None
        self._on_reply: Callable[[], None] | None = None
        self._get_client: GetClient | None = None

    def identity(self) -> str:
        """Return the identity that all parts share."""
        return self._whole.identity()

    def cluster(self) -> str:
        """Return the stored id of this part's cluster, or ""."""
        if known := self._whole.cluster_named(self._name):
            return known
        only = self._whole.cluster()
        return only if self._is_first and only and not self._whole.name_of(only) else ""

    def join(self, cluster: str) -> None:
        """Store the cluster's id under this part's name, or raise WrongCluster if a different id is stored."""
        known = self.cluster()
        if known not in ("", cluster):
            fix = "correct the addresses in its cluster.yaml"
            if self._whole.cluster_named(self._name):
                fix += ". If the cluster was re-created, give it a new name: raftcoord init --name NAME"
            else:
                fix += ". If the participant previously served another cluster, list that cluster's file first"
            raise WrongCluster(
                f"this participant's state belongs to cluster {known}, but {self._name!r} now refers to {cluster}: "
                f"nothing was changed. {COPY_ADVICE}. Otherwise, {fix}"
            )
        # Store the name before joining. After a crash, an unnamed part would be assigned to the first configured
        # cluster.
        self._whole.name_cluster(self._name, cluster)
        if self._whole.cluster_named(self._name) != cluster:
            raise WrongCluster(
                f"another instance of this participant has just joined a different cluster with the name {self._name!r}"
            )
        with suppress(WrongCluster):  # the first part belongs to another cluster
            self._whole.join(cluster)
        self._part = "" if self._whole.cluster() == cluster else self._name
        with self._whole.using(self._part) as whole:
            if self._get_client is not None:
                whole._set_client_lookup(self._get_client)
            if self._on_reply is not None:
                whole._start_threads(self._on_reply)

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Prepare a branch for this cluster."""
        with self._whole.using(self._require_part()) as whole:
            return whole.prepare(txid, payload)

    def commit(self, txid: TxId) -> None:
        """Commit one of this cluster's branches."""
        with self._whole.using(self._require_part()) as whole:
            whole.commit(txid)

    def abort(self, txid: TxId) -> None:
        """Abort one of this cluster's branches."""
        with self._whole.using(self._require_part()) as whole:
            whole.abort(txid)

    def prepared(self) -> Collection[TxId]:
        """Return the txids of the branches that this cluster has prepared."""
        with self._whole.using(self._require_part()) as whole:
            return whole.prepared()

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Serve the batch. Replies for another cluster are queued until that cluster's part runs."""
        for request in batch:
            self._owners[id(request)] = self
        self._open += len(batch)
        with self._whole.using(self._require_part()) as whole:
            for request, reply in whole.run(batch):
                owner = self._owners.pop(id(request))
                owner._open -= 1
                owner._replies.append((request, reply))
        replies, self._replies = self._replies, []
        return replies

    def due_ms(self) -> int | None:
        """Return the Unix time (ms) at which to call ``run`` next, or None.

        Pending requests are polled, unless the participant has its own threads.
        """
        if self._replies:
            return wall_ms()
        with self._whole.using(self._require_part()) as whole:
            due = whole.due_ms()
        if not self._open or self._whole._has_threads:
            return due
        soon = wall_ms() + _POLL_MS
        return soon if due is None else min(soon, due)

    def state_trouble(self) -> str:
        """Return the reason why the shared state is unavailable, or ""."""
        return self._whole.state_trouble()

    def _get_store_history(self) -> StoreHistory | None:
        if self._part is None:
            return None
        with self._whole.using(self._part) as whole:
            return whole._get_store_history()

    def _verify_store_history(self) -> None:
        with self._whole.using(self._require_part()) as whole:
            whole._verify_store_history()

    def _list_for_operator(self) -> Collection[TxId]:
        with self._whole.using(self._require_part()) as whole:
            return whole._list_for_operator()

    def _read_for_operator(self, txid: TxId) -> dict[str, Any] | None:
        with self._whole.using(self._require_part()) as whole:
            return whole._read_for_operator(txid)

    def _release_held(self, txid: TxId, *, calls_again: bool) -> bool:
        with self._whole.using(self._require_part()) as whole:
            return whole._release_held(txid, calls_again=calls_again)

    def _has_more_to_prune(self) -> bool:
        if self._part is None:
            return False
        with self._whole.using(self._part) as whole:
            return whole._has_more_to_prune()

    def _describe_durability_risk(self) -> str:
        return self._whole._describe_durability_risk()

    def _get_running_calls(self) -> RunningCalls | None:
        return self._whole._get_running_calls()

    def _count_invalid_payloads(self) -> int:
        return self._whole._count_invalid_payloads()

    def _set_client_lookup(self, get_client: GetClient) -> None:
        self._get_client = get_client  # ``join`` registers it

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        """Store the callback ``on_reply``, and return whether the participant has its own threads.

        The callback is registered later, by ``join``.
        """
        self._on_reply = on_reply
        return self._whole._has_threads

    def _return_queued_prepares(self) -> Sequence[tuple[Request, Reply]]:
        if self._part is None:
            return ()
        with self._whole.using(self._part) as whole:
            return whole._return_queued_prepares()

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        if self._part is None:
            return ()
        with self._whole.using(self._part) as whole:
            return whole._stop_threads()

    def _require_part(self) -> str:
        check(self._part is not None, "a participant was used before it joined its cluster")
        assert self._part is not None
        return self._part


def describe_cluster(name: str, cluster: str) -> str:
    """Describe a cluster for messages, using its ``name`` (from ``name_of``) if known, and otherwise its id."""
    return f"cluster {name!r}" if name not in ("", cluster) else f"the cluster with the id {cluster!r}"


def warn_of_unserved_clusters(participant: Participant, name: str, clusters: Collection[str]) -> None:
    """Warn if participant ``name`` has prepared branches from a cluster that is not in ``clusters``.

    A participant that has only ever served one cluster needs no warning, because it refuses to join any other.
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
                describe_cluster(called, cluster),
                count,
            )


def split_by_cluster(participant: Participant, clusters: Sequence[str]) -> list[Participant]:
    """Return one participant per cluster name. Raises ConfigError if ``participant`` cannot serve several."""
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
