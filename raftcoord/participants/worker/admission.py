"""Checks the store's identity and each node's cluster, before any request is served."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor

from raftcoord._internal.concurrency.user_code import call_in_new_loop
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.interface import WrongCluster
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.outages import RestartNeeded, WrongDatabase
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.health import StoreHealth
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.links import WorkerLink
from raftcoord.participants.worker.nodes import NodeLinks
from raftcoord.participants.worker.sweeps import Sweeps
from raftcoord.rpc.connection import Connection
from raftcoord.types import validate_cluster_id

_log = logging.getLogger("raftcoord.participants")


class Admission:
    """Joins the participant to the cluster of the first node, and admits only that cluster's nodes."""

    def __init__(
        self, instance: Instance, agenda: Agenda, nodes: NodeLinks, health: StoreHealth, sweeps: Sweeps
    ) -> None:
        self._instance = instance
        self._participant = instance.participant
        self._restarts_for_new_identity = instance.can_restart and not instance.is_one_of_several
        self._agenda = agenda
        self._nodes = nodes
        self._health = health
        self._sweeps = sweeps
        self._identity = ""
        self._cluster = ""
        self._new_links: list[tuple[WorkerLink, Connection, str, str]] = []

    def get_identity(self) -> str:
        return self._identity

    async def load_identity(self, executor: Executor) -> bool:
        """Add the participant's identity and cluster to the hello message. Return False if the store is unavailable."""
        loop = asyncio.get_running_loop()
        try:
            cluster = await loop.run_in_executor(executor, call_in_new_loop, self._participant.cluster)
            self._nodes.add_to_hello(cluster=cluster)
            identity = await loop.run_in_executor(executor, call_in_new_loop, self._participant.identity)
        except Exception as error:
            if isinstance(error, WrongDatabase) and error.identity and self._restarts_for_new_identity:
                raise RestartNeeded("its identity has changed") from None
            self._health.report_outage_or_raise(error, has_joined=False)
            return False
        if identity:
            self._identity = identity
            self._nodes.add_to_hello(identity=identity)
        else:
            _log.warning(
                "participant %s has no identity, so the cluster cannot detect another instance that uses the same "
                "name with different data; implement Participant.identity()",
                self._instance.name,
            )
        return True

    def schedule_identity_check(self) -> None:
        if self._restarts_for_new_identity:
            self._agenda.request_at("identity", loop_time() + self._instance.bounds.outage_sweep_interval_s)

    async def check_identity(self, executor: Executor) -> None:
        """Raise RestartNeeded if the store's identity has changed and no node has admitted the participant yet.

        A participant that starts with an empty store gets a new identity, which the nodes refuse. Once the store is
        restored, the participant must restart to present its original identity.
        """
        self._agenda.due.discard("identity")
        if self._cluster:
            return
        self.schedule_identity_check()
        loop = asyncio.get_running_loop()
        try:
            identity = await loop.run_in_executor(executor, call_in_new_loop, self._participant.identity)
        except Exception as error:
            self._health.report_outage_or_raise(error, has_joined=False)
            return
        if identity and identity != self._identity:
            raise RestartNeeded("its identity has changed")

    def add_node(self, link: WorkerLink, conn: Connection, cluster: str, cluster_name: str) -> None:
        self._new_links.append((link, conn, cluster, cluster_name))
        self._agenda.request("nodes")

    async def admit_nodes(self, executor: Executor, on_admitted: Callable[[WorkerLink], None]) -> None:
        """Admit or refuse each node that was added since the last call."""
        self._agenda.due.discard("nodes")
        new_links, self._new_links = self._new_links, []
        for link, conn, cluster, cluster_name in new_links:
            try:
                self._check_cluster_name(cluster_name)
                await self._check_cluster(executor, cluster)
            except (WrongCluster, LocalProtocolError) as error:
                self._nodes.refuse(link, conn, error)
            except Exception as error:  # the link dials again, and the participant's other clusters are still served
                self._health.report_outage_or_raise(error, has_joined=bool(self._cluster))
                conn.close(f"the participant cannot use its state now: {describe_error(error)}")
            else:
                if link.admit(conn, cluster):
                    on_admitted(link)

    def _check_cluster_name(self, cluster_name: str) -> None:
        """Raise WrongCluster if a node's cluster name differs from the configured one.

        Call this before ``join``, which permanently binds the participant's state to a cluster.
        """
        configured = self._instance.cluster_name
        if configured and cluster_name != configured:
            raise WrongCluster(
                f"participant {self._instance.name} is configured for cluster {configured!r}, but the node that it "
                f"connected to is in cluster {cluster_name!r}; correct the addresses in cluster.yaml"
            )

    async def _check_cluster(self, executor: Executor, cluster: str) -> None:
        if not self._cluster:
            validate_cluster_id(cluster)
            loop = asyncio.get_running_loop()
            history = await loop.run_in_executor(executor, self._join_in_thread, cluster)
            self._nodes.add_to_hello(cluster=cluster)
            self._health.watch_history(history)
            await self._sweeps.run(executor, is_first=True)
            self._cluster = cluster  # last: if the first sweep fails, the next connection must repeat it
            self._agenda.allow_sweeps()
        elif cluster != self._cluster:
            raise WrongCluster(
                f"participant {self._instance.name} serves cluster {self._cluster}, but the node that it connected to "
                f"is in cluster {cluster or '(none)'}; correct the addresses in cluster.yaml"
            )

    def _join_in_thread(self, cluster: str) -> StoreHistory | None:
        call_in_new_loop(self._participant.join, cluster)
        return self._participant._get_store_history()
