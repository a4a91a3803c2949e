"""Node processes and real databases. The services and their resolvers run in this process, each with its client."""

import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import django
from django.conf import settings
from sqlalchemy import create_engine, make_url

from raftcoord import Client, TxId, limits
from raftcoord.admin.resources import make_marks
from raftcoord.client.txn.joined import enlistments, keys
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config, Timing
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.integrations.sqlalchemy import attach
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.resolver.resource import Resource
from raftcoord.resolver.threads import run_resolvers
from raftcoord.steps.keys import request
from tests.databases.banks import Bank
from tests.integrations import django_site
from tests.judges.services.stories import DATABASES
from tests.support.until import until

_DRIVERS = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql", "sqlite": "sqlite"}
_BACKENDS = {"postgresql": "postgresql", "mariadb": "mysql", "sqlite": "sqlite3"}


class Resolver(ExitStack):
    """The resolver of one database. It sweeps often, so that its sweeps race with the handoff."""

    def __init__(self, config: Config, name: str) -> None:
        super().__init__()
        self._config, self._name = config, name
        self._changing = threading.RLock()
        self.is_paused = False
        self._start()

    def _start(self) -> None:
        resources = {each.name: each for each in self._config.resources}
        own, bounds = resources[self._name], limits.ResolverBounds(every_ms=100, open_ms=300)
        if own.database().dialect.name != "mariadb":  # there, the pause protects a branch whose session is ending
            bounds = replace(bounds, settle_ms=20)
        client = self.enter_context(Client.from_config(self._config, name="resolver"))
        safety_s, elsewhere = limits.RESOLVER_SAFETY_MS / 1000, own.elsewhere(self._config.resources)
        self.resource = Resource(
            own, frozenset(resources), client, safety_s=safety_s, elsewhere=elsewhere, bounds=bounds
        )
        self.enter_context(run_resolvers([(self.resource, client)], threading.Event(), checks_work=False))
        self.callback(self.resume)

    def pause(self) -> None:
        with self._changing:
            self.is_paused = self.is_paused or self.resource.sweeping.acquire()

    def resume(self) -> None:
        with self._changing:
            if self.is_paused:
                self.is_paused = False
                self.resource.sweeping.release()

    def crash(self) -> None:
        """Lose the connections and the memory now, and later the acknowledgement of the next handoff."""

        def carry_out(outcomes: Any) -> list[TxId]:
            del resource.outcomes.carry_out
            resource.outcomes.carry_out(outcomes)
            resource.close()
            return []

        with self._changing:
            self.close()
            self._start()
            resource = self.resource
            vars(resource.outcomes)["carry_out"] = carry_out


class World(ExitStack):
    def __init__(self, banks: dict[str, Bank]) -> None:
        super().__init__()
        self.banks, self.kind = banks, banks["order"].kind
        self._reading, self._killing = threading.Lock(), threading.Lock()
        self._idle: dict[str, list[Any]] = {name: [] for name in banks}

    def start(self, nodes: int) -> None:
        self.nodes = nodes
        self.enter_context(mock.patch.object(limits, "CLAIM_WAIT_MS", 100))
        self.enter_context(mock.patch.object(enlistments, "_LOOKUP_TIMEOUT_S", 5))
        self.enter_context(mock.patch.object(keys, "_ELECTION_WAIT_S", 20))  # the only node may be restarting
        self.enter_context(mock.patch.object(request, "DUPLICATE_WAIT_S", 0.2))
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        resources = tuple(ResourceConfig.from_url(name, bank.url) for name, bank in self.banks.items())
        config = replace(write_local_config(directory, nodes), resources=resources)
        if nodes == 1:
            config = replace(config, timing=Timing(heartbeat_ms=10, election_ms_min=30, election_ms_max=31))
        (directory / "cluster.yaml").write_text(config.to_yaml())
        self.cluster = LocalCluster(config, throwaway=True)
        self.callback(self.cluster.stop_all)
        self.cluster.start_all()
        self.operator = self.enter_context(Client.from_config(config))
        for each in resources:
            make_marks(config, each, self.operator.cluster_id())
            if self.kind == "postgresql":
                self.banks[each.name].sql("CREATE TABLE deferred (id int UNIQUE INITIALLY DEFERRED)")
        self.resolvers = {name: self.enter_context(Resolver(config, name)) for name in self.banks}
        self.clients: dict[str, Client] = {}
        for service, names in DATABASES.items():
            addresses, urls = (
                [str(each.client) for each in config.nodes],
                {name: self.banks[name].url for name in names},
            )
            self.clients[service] = self.enter_context(Client.from_addresses(addresses, resources=urls, home=service))
        self.homes: dict[str, Any] = {name: client._settings.home for name, client in self.clients.items()}
        self.stores = [home.open() for home in self.homes.values()]
        self.hooks = [get_join_state(client._services()).hooks for client in self.clients.values()]
        self.callback(lambda: [each.close() for idle in self._idle.values() for each in idle])
        self.has_restarted_node = False
        self._set_up_frameworks()

    def _set_up_frameworks(self) -> None:
        self.engines: dict[str, Any] = {}
        databases: dict[str, Any] = {"default": {}}
        for name, bank in self.banks.items():
            url = make_url(bank.url).set(drivername=_DRIVERS[self.kind])
            self.engines[name] = attach(create_engine(url), name)
            self.callback(self.engines[name].dispose)
            place = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
            databases[name] = {"ENGINE": f"django.db.backends.{_BACKENDS[self.kind]}", **place}
        settings.configure(DATABASES=databases)
        django_site.choose_drivers()
        django.setup()

    @contextmanager
    def connection(self, name: str) -> Iterator[Any]:
        """PostgreSQL's connections are reused, so one that a request leaves unclean fails a later request."""
        try:
            connection = self._idle[name].pop()
        except IndexError:
            connection = self.banks[name].connect()
        try:
            yield connection
        finally:
            if self.kind == "postgresql" and not connection.closed:
                self._idle[name].append(connection)
            else:
                with suppress(Exception):  # PyMySQL refuses to close a connection twice
                    connection.close()

    def kill_leader(self) -> None:
        with self._killing:
            until(lambda: self.operator.admin.node_info()["leader"], "there is a leader")
            name = self.operator.admin.node_info()["leader"] or "n1"
            self.has_restarted_node = True
            self.cluster.kill(name)
            for client in self.clients.values():  # as in a new process of the service
                get_join_state(client._services()).keys._valid.clear()
            self.cluster.start(name)

    def rows(self) -> set[tuple[str, str]]:
        """The committed rows, each with its database."""
        with self._reading:
            return {
                (name, row) for name, bank in self.banks.items() for (row,) in bank.sql("SELECT name FROM accounts")
            }

    def prepared(self) -> set[str]:
        """The databases that have a prepared branch."""
        with self._reading:
            return {name for name, bank in self.banks.items() if bank.prepared(name)}

    def reset(self) -> None:
        for store in self.stores:
            store.delete_all()
        for bank in self.banks.values():
            bank.sql("DELETE FROM accounts")
        if self.has_restarted_node:
            self.has_restarted_node = False
            until(
                lambda: (
                    {each["branch"] for each in self.operator.admin.node_info().get("reports", ())} == set(self.banks)
                ),
                "the resolvers have reported",
            )
