"""AsyncClient. Its connections are in transport/loop_requests.py, and its methods for operators in admin.py."""

from __future__ import annotations

import asyncio
import os
import sys
import weakref
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from raftcoord import limits
from raftcoord._internal import portable
from raftcoord._internal.env import Env
from raftcoord._internal.sanitize import sanitize
from raftcoord.api import fields, operations
from raftcoord.api.watches import OutcomesMissed, WatchedOutcome, WatchPosition
from raftcoord.client.admin import AsyncAdmin
from raftcoord.client.batch import CONCURRENCY, Submissions, Transactions
from raftcoord.client.locks import TTL_S, AsyncLock, ClientLocks
from raftcoord.client.transport.deadlines import ATTEMPTS, GRACE_S, TIMEOUT_S
from raftcoord.client.transport.leader import LEADER, is_following
from raftcoord.client.transport.loop_requests import LoopRequests
from raftcoord.client.transport.settings import ClientSettings, ClusterIdentity, NodeAddress
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.client.txn.context import warn_inside
from raftcoord.client.txn.services import ClientServices, deciding
from raftcoord.errors import AbortCause, ConfigError, LocalProtocolError
from raftcoord.telemetry.events import Observers
from raftcoord.tls.keyring import Keyring, keyring_for
from raftcoord.types import Answer, NoOutcome, Outcome, Payload, TxId, Verdict

if TYPE_CHECKING:
    from raftcoord.client.txn.retry import AsyncWork as Work
    from raftcoord.client.txn.snapshots import AsyncSnapshot
    from raftcoord.client.txn.transaction import AsyncTransaction
    from raftcoord.config import Config
    from raftcoord.databases.resource_config import ResourceConfig

_T = TypeVar("_T")

RELEASED_POLL_S: Final = 0.005
"""How often ``close`` checks whether the background requests have ended (s)."""

WATCH_S: Final = 30.0
"""How long a watcher tries to reach a node."""


def program_name() -> str:
    """Of this process, for people: ``shipping.py (4711)``."""
    script = Path(sys.argv[0]) if getattr(sys, "argv", None) else Path()
    called = script.parent.name if script.name == "__main__.py" else script.name
    return f"{'python' if called in ('', '-c', '-m') else called} ({os.getpid()})"


def not_an_address(kind: str) -> LocalProtocolError:
    """The error for a client that is created from something else, such as the name of a file."""
    return LocalProtocolError(
        f"create a client with {kind}.from_config('cluster.yaml') or {kind}.from_addresses(['127.0.0.1:7501'])"
    )


def _load_transactions() -> None:
    """Import what the methods of both clients import when they are first called, and the code for every driver.

    A program that has reached its limit of open files can import nothing.
    """
    from raftcoord.databases import registry

    for name in ("retry", "snapshots"):
        import_module(f"raftcoord.client.txn.{name}")
    for database in registry.DATABASES:
        for driver in database.drivers:
            driver.session_class()


def _with_urls(resources: Iterable[ResourceConfig], urls: Mapping[str, str]) -> list[ResourceConfig]:
    """``resources``, with the URLs that the program has passed for them or for others."""
    from raftcoord.databases.resource_config import ResourceConfig

    if not isinstance(urls, Mapping):
        raise LocalProtocolError('give the resources as a mapping of names to URLs: {"orders": "postgresql://..."}')
    given = {name: ResourceConfig.of_program(name, url) for name, url in urls.items()}
    return list(({str(each.name): each for each in resources} | given).values())


class AsyncClient(AsyncAdmin):
    """A client of one cluster. Create it with ``from_config`` or ``from_addresses``, and use it in one event loop.

        async with AsyncClient.from_config("cluster.yaml") as client:
            outcome = await client.submit({"stock": {"name": "tea", "amount": 1}})

    ``async with`` closes it; otherwise call ``await client.close()``. A txid can be a TxId or 32 hexadecimal digits.
    Every method raises LocalProtocolError for invalid arguments, before anything is sent.
    """

    def __init__(
        self,
        endpoints: Sequence[NodeAddress],
        *,
        cluster_name: str = "",
        cluster_id: str = "",
        source: str = "",
        name: str = "",
        env: Env | None = None,
        resources: Iterable[str] = (),
        grace: float = GRACE_S,
        prefer: str = LEADER,
        keyring: Keyring | None = None,
    ) -> None:
        """Create a client. Most programs call ``from_config`` or ``from_addresses`` instead.

        ``cluster_name``, ``cluster_id``: reject nodes that belong to a different cluster. ``source``: where the
        expected id came from.

        ``name``: identifies this program in node logs and lock listings; the default is its script and process id.
        ``env``: the real or simulated environment. ``resources``: the names that ``enlist`` accepts, because a resolver
        monitors them. If empty, any name is accepted. ``grace``: how many seconds (0 to 600) after a transaction's
        timeout the client keeps trying to get and apply the outcome. ``prefer``: "leader" sends requests to the leader,
        and spreads them over all nodes while it is overloaded. "any" uses one random node. Both fail over to other
        nodes. ``keyring``: the client's credentials, or None for a cluster without TLS.
        """
        if not endpoints:
            raise ConfigError("the client has no address; pass at least one node's host:port")
        if not all(isinstance(each, NodeAddress) for each in endpoints):
            raise not_an_address("AsyncClient")
        self._settings = settings = ClientSettings(
            endpoints=tuple(endpoints),
            cluster=ClusterIdentity(cluster_name, cluster_id, source),
            name=sanitize(name or program_name()),  # a file name can contain control characters
            resources=frozenset(resources),
            grace=fields.grace(grace),
            follows_leader=is_following(prefer),
            keyring=keyring,
            env=env or Env.real(),
            is_simulated=env is not None,
        )
        self._requests = LoopRequests(settings)
        self._side_channel = SideChannel(settings, self._requests.nodes)
        self._locking = ClientLocks(self.ask, settings.env, settings.name)
        self.events = Observers(self._requests.time)
        """The observers of the transactions that this client decides (raftcoord/telemetry/events.py)."""

    @property
    def resources(self) -> frozenset[str]:
        """The names under which connections can be enlisted. If it is empty, any name is allowed."""
        return self._settings.resources

    @resources.setter
    def resources(self, names: frozenset[str]) -> None:
        self._settings.resources = names

    @property
    def grace(self) -> float:
        """How many seconds after a transaction's timeout the client keeps trying to get the outcome."""
        return self._settings.grace

    @grace.setter
    def grace(self, seconds: float) -> None:
        self._settings.grace = seconds

    @classmethod
    def from_config(
        cls,
        config: str | Path | Config,
        *,
        name: str = "",
        grace: float = GRACE_S,
        prefer: str = LEADER,
        credentials: str | Path | None = None,
        resources: Mapping[str, str] = MappingProxyType({}),
        home: str | None = None,
        worker: bool = False,
        undo_after: float = limits.UNDO_AFTER_S_DEFAULT,
        key_ttl: float = limits.REQUEST_KEY_S_DEFAULT,
    ) -> Self:
        """Create a client from the path to a cluster.yaml, or from a Config. Raises ConfigError.

        ``name``: identifies this program in errors, logs and `raftcoord lock ls`. The default is its script and
        process: ``shipping.py (4711)``. ``grace``: how many seconds after a transaction's timeout the client keeps
        trying to get and apply the outcome. ``prefer``: "leader", or "any" to stay with a node that is chosen at
        random. ``credentials``: for a cluster with TLS, the file with this program's certificate or token. The default
        is the file that RAFTCOORD_CREDENTIALS names, or one next to the certificates of cluster.yaml.

        ``resources``: URLs of databases by name, which replace those of cluster.yaml for keys, steps and tasks.
        ``home``: the resource that stores these. The default is the first one, and it stays the home if they are
        reordered. ``worker``: run undos and tasks in threads of this process. ``undo_after``: how many seconds after
        the transaction's timeout a retry can still reuse a crashed program's step. ``key_ttl``: the seconds for which a
        key is kept, by default 7 days.
        """
        from raftcoord.config import Config  # it brings PyYAML, which a client by addresses does not need
        from raftcoord.storage.files import founded_in

        read = config if isinstance(config, Config) else Config.load(config)
        endpoints = [NodeAddress(node.client.host, node.client.port, node.name) for node in read.nodes]
        databases = _with_urls(read.resources, resources)
        found, where = founded_in(node.data_dir for node in read.nodes)
        _load_transactions()
        client = cls(
            endpoints,
            cluster_name=read.cluster,
            cluster_id=found,
            source=str(where) if found else "",
            name=name,
            resources=[each.name for each in read.resources],
            grace=grace,
            prefer=prefer,
            keyring=keyring_for(read.tls, credentials),
        )
        return client._with_home(databases, home, worker, undo_after, key_ttl)

    @classmethod
    def from_addresses(
        cls,
        addresses: Iterable[str],
        *,
        name: str = "",
        grace: float = GRACE_S,
        prefer: str = LEADER,
        credentials: str | Path | None = None,
        resources: Mapping[str, str] = MappingProxyType({}),
        home: str | None = None,
        worker: bool = False,
        undo_after: float = limits.UNDO_AFTER_S_DEFAULT,
        key_ttl: float = limits.REQUEST_KEY_S_DEFAULT,
    ) -> Self:
        """Create a client from the nodes' client addresses, each written as ``host:port``. Raises ConfigError.

        The other arguments are those of ``from_config``.
        """
        from raftcoord.config import Address

        parsed = [Address.parse(address) for address in addresses]
        _load_transactions()
        endpoints = [NodeAddress(address.host, address.port) for address in parsed]
        client = cls(endpoints, name=name, grace=grace, prefer=prefer, keyring=keyring_for(None, credentials))
        return client._with_home(_with_urls((), resources), home, worker, undo_after, key_ttl)

    def _with_home(
        self, resources: Sequence[ResourceConfig], name: str | None, worker: bool, undo_after: float, key_ttl: float
    ) -> Self:
        from raftcoord._internal import user_code
        from raftcoord.steps.home import Home
        from raftcoord.steps.worker import StepWorker

        home = self._settings.home = Home(resources, name, undo_after=undo_after, key_ttl=key_ttl)
        if worker:
            requests = weakref.ref(self._requests)

            def run(work: Coroutine[Any, Any, Any]) -> Any:
                return user_code.run_in(getattr(requests(), "loop", None), work)

            self._settings.worker = StepWorker(home, lambda: user_code.awaiting_with(run))
            self._settings.worker.start()
        return self

    @classmethod
    def local(
        cls,
        directory: str | Path = "raftcoord-data",
        resources: Mapping[str, str] = MappingProxyType({}),
        *,
        name: str = "",
        home: str | None = None,
        worker: bool = False,
        undo_after: float = limits.UNDO_AFTER_S_DEFAULT,
        key_ttl: float = limits.REQUEST_KEY_S_DEFAULT,
    ) -> Self:
        """See Client.local.

        It takes up to a few seconds when it has to start the node: call it before the event loop runs.
        """
        portable.require_unix("the node that Client.local starts")
        from raftcoord.processes.autostart import ensure_running
        from raftcoord.processes.supervisor import LocalSupervisor
        from raftcoord.steps.setup import create_missing_marks

        config = ensure_running(directory, resources)
        assert config.path is not None
        create_missing_marks(each for each in config.resources if each.name in resources)
        client = cls.from_config(config, name=name, home=home, worker=worker, undo_after=undo_after, key_ttl=key_ttl)
        assert client._settings.home is not None
        client._settings.home.is_eager = True
        client._settings.home.open_early()
        client._settings.supervisor = supervisor = LocalSupervisor(config.path)
        weakref.finalize(client, supervisor.close)
        supervisor.start()
        return client

    async def __aenter__(self) -> Self:
        self._requests.bind()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Open calls end at once, as InDoubt if they may have been carried out."""
        requests = self._requests
        if requests.loop is not None and requests.loop.is_closed():  # nothing of this client runs any more
            requests.loop = None
        if requests.loop not in (None, asyncio.get_running_loop()):
            raise LocalProtocolError("this client belongs to another event loop; close it there")
        async with AsyncExitStack() as ends:  # each runs, even if the one before was cancelled
            ends.push_async_callback(requests.close)
            ends.callback(self._side_channel.close)
            ends.callback(self._settings.stop_supervisor)
            if requests.loop is not None:
                ends.push_async_callback(self._wait_for_releases)
                ends.push_async_callback(requests.acks.close)
                ends.push_async_callback(self._locking.close)
            if self._settings.worker is not None or getattr(self._settings.home, "opened", None) is not None:
                ends.push_async_callback(asyncio.to_thread, self._settings.close_home)  # tasks may need this loop

    async def _wait_for_releases(self) -> None:
        time = self._requests.time
        until = time() + limits.RELEASE_WAIT_MS / 1000
        while self._side_channel.is_busy and time() < until:  # noqa: ASYNC110 - other threads end them
            await asyncio.sleep(RELEASED_POLL_S)

    async def submit(
        self,
        payloads: Mapping[str, Payload],
        *,
        timeout: float = TIMEOUT_S,
        txid: TxId | str | None = None,
        wait: str = "decided",
        locks: Iterable[str] = (),
    ) -> Outcome:
        """Run a transaction over the participants in ``payloads``, and return the recorded outcome.

            outcome = await client.submit({"stock": {"name": "tea", "amount": 1}, "billing": {"cents": 300}})
            if not outcome:
                print(outcome.cause, outcome.reason)

        ``timeout``: seconds (0.001 to 600) until an undecided transaction is aborted. ``wait``: "decided", or
        "completed" to return after every participant has carried out the outcome, or when ``timeout`` has passed.

        ``txid``: pass your own id to be able to submit the same transaction again, for example after a crash. It runs
        once, and each call returns the recorded outcome. Other payloads under that txid raise LocalProtocolError. An
        aborted transaction needs a new txid.

        ``locks``: names of up to 64 locks that the transaction holds until every participant has carried out the
        outcome. If one is not free in time, or this task holds it, the transaction is aborted, and ``Outcome.reason``
        names the holder. In payloads ``{"$lock": "token"}`` is replaced by their fencing token.

        Raises InDoubt if the outcome is not known within the client's ``grace`` after ``timeout``, and Unavailable or
        Overloaded if nothing was attempted.
        """
        warn_inside(self, "submit")
        executor, wanted = self._requests.executor(), self._locking.of_transaction(locks)
        if wanted is None:
            return await executor.submit(payloads, timeout, txid, wait, self.grace)
        with wanted.submitted() as held:
            return await executor.submit(payloads, timeout, txid, wait, self.grace, locks=held)

    async def saga(
        self,
        steps: Mapping[str, Payload],
        *,
        timeout: float = TIMEOUT_S,
        txid: TxId | str | None = None,
        wait: str = "decided",
    ) -> Outcome:
        """Like ``submit``, but one participant after another, in the order of ``steps``. Each does its work at once.

            await client.saga(
                {"trips": {"guest": "alice"}, "flights": {"trip": {"$result": "trips.number"}}}, timeout=30
            )

        If a step votes no or does not respond, the earlier steps undo their work. ``{"$result": "trips.number"}`` is
        replaced by the ``number`` that the step of ``trips`` returned.

        ``timeout``: seconds for all steps together. ``wait``: "completed" also waits for any compensations.
        """
        warn_inside(self, "saga")
        return await self._requests.executor().submit(steps, timeout, txid, wait, self.grace, operations.SAGA)

    def submit_many(
        self,
        transactions: Transactions,
        *,
        concurrency: int = CONCURRENCY,
        timeout: float = TIMEOUT_S,
        wait: str = "decided",
    ) -> AsyncIterator[Outcome | NoOutcome]:
        """Submit many transactions, ``concurrency`` (1 to 1000) at a time. Yields what ``submit`` returns or
        raises, in order.

            async for result in client.submit_many({"stock": {"name": name, "amount": 1}} for name in names):
                print(bool(result))

        Each item is ``payloads``, ``(txid, payloads)`` or ``(txid, payloads, locks)``. A list of steps is a saga. With
        your own txids you can submit the same batch again after a crash.

        The iterable is consumed lazily. If you stop before the end, up to ``concurrency`` transactions
        may be decided without a result.
        """
        return Submissions(self, self._locking, concurrency, timeout, wait).results(transactions)

    async def status(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """The state of a transaction: COMMITTED, ABORTED, UNDECIDED, or FORGOTTEN (older than the horizon).

        Changes nothing. Raises Unavailable if no node answers within ``timeout`` seconds.
        """
        return await self._requests.executor().status(txid, timeout)

    async def outcome(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """Wait until a transaction is decided, by any program. Changes nothing.

        Returns UNDECIDED after ``timeout`` seconds (0.001 to 600). Raises Unavailable if no node answers.
        """
        return await self._requests.executor().outcome(txid, timeout)

    async def watch(
        self, prefix: str = "", *, after: int | None = None
    ) -> AsyncIterator[WatchedOutcome | OutcomesMissed]:
        """Yield every outcome as it is recorded, of all transactions or of those whose txid begins with ``prefix``.

            async for seen in client.watch():
                print(seen)

        ``after``: the log index after which to begin. Several outcomes can have the same ``index``, so continue after
        the last ``index`` minus 1; you may then receive duplicates. Without it, watching begins now.

        The nodes keep their newest few thousand log entries. If older ones are needed, an OutcomesMissed is yielded.
        Raises Unavailable if no node answers for 30 s. If you have not received an outcome yet, resume from the
        ``applied_index`` of ``node_info()``.
        """
        watched = WatchPosition(after)
        while True:
            with watched.asking():
                page = await self.ask(operations.WATCH, watched.after, prefix, timeout=WATCH_S)
            for each in watched.take(page):
                yield each

    async def resolve(self, txid: TxId | str, *, branch: str | None = None, timeout: float = TIMEOUT_S) -> Answer:
        """The final outcome of a transaction. If it is undecided, this call aborts it.

        Returns COMMITTED or ABORTED, or FORGOTTEN if the transaction is finished and older than the horizon. With
        ``branch``, returns the outcome for that prepared branch: ABORTED if the COMMIT omits it or has been forgotten,
        and FORGOTTEN if damage was recorded for it. Raises InDoubt if no node confirms the outcome within ``timeout``
        seconds, and Unavailable if no node could be asked.
        """
        return await self._requests.executor().resolve(txid, branch, timeout)

    async def decide(
        self,
        txid: TxId | str,
        verdict: Verdict,
        branches: Iterable[str] = (),
        reason: str = "",
        *,
        timeout: float = TIMEOUT_S,
        cause: AbortCause | None = None,
        branch: str | None = None,
        code: str | None = None,
    ) -> Outcome:
        """Propose the outcome of a transaction that the caller coordinates. The first proposal wins.

        Returns the recorded outcome, which can differ from ``verdict``. ``branches``: those that must carry it out;
        report them with ``complete``. ``reason``, ``cause``, ``branch`` and ``code`` explain an abort, as in Outcome.
        The call can be repeated with the same txid, even after InDoubt.

        Raises Unavailable or Overloaded if nothing was attempted within ``timeout`` seconds, and InDoubt if no node
        confirms the outcome within the client's ``grace`` after that. Raises LocalProtocolError if a COMMIT with other
        branches is recorded, or the txid is older than the horizon.

        If you override this method, transaction blocks call it for their decisions.
        """
        return await self._requests.executor().decide(
            txid, verdict, branches, reason, timeout, self.grace, cause, branch, code
        )

    async def complete(
        self, txid: TxId | str, branches: Iterable[str] | None = None, *, timeout: float = TIMEOUT_S
    ) -> None:
        """Report that ``branches`` (None: all) have carried out the outcome, so that it can be forgotten later.

        The call is idempotent. Raises Unavailable if no node confirms it within ``timeout`` seconds.
        """
        await self.ask(operations.COMPLETE, txid, branches, timeout=timeout)

    def transaction(
        self, *, timeout: float = TIMEOUT_S, locks: Iterable[str] = (), wait: str = "decided"
    ) -> AsyncTransaction:
        """A transaction over your database connections, and participants that you call.

            async with client.transaction(timeout=10) as tx:
                orders = await tx.enlist(connection, "orders")
                parcel = await tx.call("warehouse", {"item": "tea"})
                await orders.execute("INSERT INTO orders (parcel) VALUES ($1)", parcel["id"])

        ``timeout``: seconds (0.001 to 600) from here until the transaction is aborted if it is not decided.

        ``locks``: names of up to 64 locks that the transaction holds until all databases have carried out the outcome.
        If one is not free in time, the block raises NotLocked or Deadlock before it begins.

        ``wait``: "decided", or "completed" to end the block after every called participant has carried out the outcome,
        or when ``timeout`` has passed.
        """
        warn_inside(self, "transaction")
        from raftcoord.client.txn.transaction import AsyncTransaction

        return AsyncTransaction(self, timeout, self._locking.of_transaction(locks), wait)

    def snapshot(self, *, timeout: float = TIMEOUT_S, **connections: Any) -> AsyncSnapshot:
        """Read several databases at one moment: each transaction is visible in all of them or in none.

            async with client.snapshot(billing=pg, orders=my):
                ...

        ``connections``: keyword arguments named after their resources. They are read-only inside the block.
        ``timeout``: seconds (0.001 to 600) until the block begins. Raises Unavailable if the databases did not agree in
        that time, or at the end of the block if a table was truncated or replaced during it: then read
        everything again.
        """
        self._requests.bind()
        from raftcoord.client.txn.snapshots import AsyncSnapshot

        return AsyncSnapshot(self, connections, timeout, self._requests.nodes.lost_until_ms)

    async def run(
        self,
        work: Work[_T],
        *,
        attempts: int = ATTEMPTS,
        timeout: float = TIMEOUT_S,
        wait: str = "decided",
        key: str | None = None,
        scope: str = "",
        fingerprint: object = None,
    ) -> _T:
        """Call ``work(tx)`` in a transaction, and again in a new one if nothing was committed. Returns the result
        of ``work``.

            async def buy(tx):
                billing = await tx.borrow(pool.acquire(), "billing")
                await billing.execute("UPDATE accounts SET amount = amount - 10")

            await client.run(buy, timeout=10)

        It retries after an abort whose ``cause`` is retryable, after Unavailable and Overloaded, and after a deadlock,
        serialization failure or lock timeout of a database. An in-doubt transaction is resolved first. Other
        errors propagate, as does the error of the last attempt.

        Work on enlisted connections and calls of participants are undone before the next attempt; other work is not.
        ``attempts``: the maximum number of attempts. ``timeout`` and ``wait``: as in ``transaction``, for each attempt.
        The pauses grow from 50 ms to 2 s.

        ``key``: an idempotency key of 1 to 255 characters. The work is committed once, and every repeat returns the
        stored result, even a concurrent one or one after InDoubt. The result must be storable, as for ``tx.step``.
        ``scope``: separates the keys of different users. ``fingerprint``: any storable value that describes the
        request; a repeat with another one raises KeyReused. A repeat with another function logs a warning.
        """
        warn_inside(self, "run")
        self._requests.bind()
        from raftcoord.client.txn import retry
        from raftcoord.client.txn.request import Request

        request = Request(self._services(), key, scope, fingerprint, function=work)
        return await retry.run_async(self, work, attempts, timeout, wait, request)

    async def admit(self, txid: TxId, timeout: float) -> str:
        """The cluster's id.

        Raises Unavailable, FutureTxid or ForgottenTxid if no transaction can begin under ``txid``.
        """
        return await self._requests.executor().admit(txid, timeout)

    async def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """Ask the nodes for a short pause of commits over two or more of ``branches``; without branches it ends."""
        await self._requests.executor().pause_commits(reader, branches)

    async def cluster_id(self, *, timeout: float = TIMEOUT_S) -> str:
        """The cluster's id: 16 hexadecimal digits. Raises Unavailable if no node answers within ``timeout`` seconds."""
        return await self._requests.executor().cluster_id(timeout)

    def lock(
        self, name: str, *, timeout: float = TIMEOUT_S, ttl: float = TTL_S, shared: bool = False, wound: bool = False
    ) -> AsyncLock:
        """A lock that one program in the whole cluster holds at a time.

            async with client.lock("order:4711", timeout=5, ttl=10) as lock:
                ...

        ``timeout``: seconds (0.001 to 600) to wait before NotLocked is raised. Programs get the lock in the order in
        which they asked. ``ttl``: seconds (1 to 600) after which others get it if this program dies or stalls. Until
        then it is renewed in the background. ``shared``: hold it together with other programs that ask for a shared
        lock.

        A program that stalls for longer than ``ttl`` loses the lock. Then ``lock.lost`` is true, and
        ``lock.token``, ``lock.check()`` and the end of the block raise LockLost. A paused virtual machine may not
        detect that, so protect your data with a fence (``tx.fence``).

        ``wound``: take the lock from a task that began later and also uses ``wound``. That holder detects the loss only
        at its next renewal, so use a fence.

        Raises Deadlock if tasks wait for each other's locks and this one began last.
        """
        return AsyncLock(self._locking, (name,), shared, timeout, ttl, wound)

    def locks(
        self,
        names: Iterable[str],
        *,
        timeout: float = TIMEOUT_S,
        ttl: float = TTL_S,
        shared: bool = False,
        wound: bool = False,
    ) -> AsyncLock:
        """Several locks (1 to 64) at once, all or none, with one token. This cannot cause a deadlock. See ``lock``."""
        return AsyncLock(self._locking, names, shared, timeout, ttl, wound)

    def _services(self) -> ClientServices:
        requests = self._requests
        decide = deciding(self, _DECIDE, requests)
        return ClientServices(
            self._settings, requests, decide, self._side_channel, self.events, requests.complete_later, in_loop=True
        )


_DECIDE: Final = AsyncClient.decide
