"""The asynchronous client.

It uses one connection, to the leader if possible (transport/leader.py), and other nodes if that one does not answer
(transport/failover.py). The rules for each request are in transport/requests.py.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from raftcoord import limits
from raftcoord._internal.env import Env
from raftcoord._internal.sanitize import sanitize
from raftcoord.api import fields, operations
from raftcoord.api.answers import ActRow, DamagePage, DamageRow, NodeStatus, Page, ParticipantRow, Row
from raftcoord.api.explain import Why, explained
from raftcoord.api.leader import leader_among
from raftcoord.api.locks import LockRow
from raftcoord.api.operations import A, Operation, R
from raftcoord.api.problems import problems_of
from raftcoord.api.tracing import Trace
from raftcoord.api.watches import OutcomesMissed, WatchedOutcome, WatchPosition
from raftcoord.client.batch import CONCURRENCY, Submissions, Transactions
from raftcoord.client.locks import TTL_S, AsyncLock, ClientLocks
from raftcoord.client.transport.acks import AsyncAckBatcher
from raftcoord.client.transport.async_link import AsyncLink
from raftcoord.client.transport.blocking_link import BlockingLink, ThreadRuntime
from raftcoord.client.transport.deadlines import ATTEMPTS, GRACE_S, TIMEOUT_S, Deadlines
from raftcoord.client.transport.leader import LEADER, LeaderTracker, is_following
from raftcoord.client.transport.link import ClusterIdentity, Link, NodeAddress
from raftcoord.client.transport.nodes import Nodes
from raftcoord.client.transport.requests import RequestExecutor, as_answer
from raftcoord.client.transport.runtime import Timer
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.client.txn.context import warn_inside
from raftcoord.errors import AbortCause, ConfigError, LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.rpc.dial import briefly
from raftcoord.telemetry.events import Observers
from raftcoord.tls.keyring import Keyring, keyring_for
from raftcoord.types import Answer, NoOutcome, Outcome, Payload, State, TxId, Verdict

if TYPE_CHECKING:
    from raftcoord.client.txn.retry import AsyncWork as Work
    from raftcoord.client.txn.snapshots import AsyncSnapshot
    from raftcoord.client.txn.transaction import AsyncTransaction
    from raftcoord.config import Config
    from raftcoord.processes.supervisor import LocalSupervisor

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
        f"a client is made with {kind}.from_config('cluster.yaml') or {kind}.from_addresses(['127.0.0.1:7501'])"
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


class AsyncClient:
    """A client of one cluster. Make it with ``from_config`` or ``from_addresses``, and use it in one event loop.

        async with AsyncClient.from_config("cluster.yaml") as client:
            outcome = await client.submit({"stock": {"name": "tea", "amount": 1}})

    ``async with`` closes it; otherwise call ``await client.close()``. A txid can be a TxId or 32 hexadecimal digits. Every
    method raises LocalProtocolError for invalid arguments, before anything is sent.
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
        """``cluster_name``: refuse nodes of any other; and of any other ``cluster_id``, if that is known from ``source``.

        ``name``: of this program, for the nodes' logs, and for those who wait for its locks; "": as ``program_name`` says.
        ``env``: a simulator's, or the real.
        ``resources``: the names that connections may be enlisted by, because a resolver looks after them; none: by any.
        ``grace``: seconds (0 to 600) after the timeout of a transaction in which its outcome is still asked for, if it may be
        decided, and in which a database may finish what was decided.
        ``prefer``: "leader": requests go to the node that leads, which saves work, and to all in turn when it is overloaded.
        "any": they go to one node, chosen at random, as long as it serves. Either way the other nodes are asked when it does not.
        ``keyring``: who this client is; None: the nodes speak plain text.
        """
        if not endpoints:
            raise ConfigError("a client without an address; give at least one node's host:port")
        if not all(isinstance(each, NodeAddress) for each in endpoints):
            raise not_an_address("AsyncClient")
        self._endpoints = tuple(endpoints)
        self._keyring = keyring
        self._name = name = sanitize(name or program_name())  # the name of a file may have what no text has
        self.resources = frozenset(resources)
        self.grace = fields.grace(grace)
        self._follows = is_following(prefer)
        self.events = Observers(self._time)
        """The observers of the transactions that this client decides (raftcoord/telemetry/events.py)."""
        self._simulated = env is not None
        env = env or Env.real()
        self._rng = env.rng
        self._wall_ms = env.wall_ms
        self._clocks = env.clocks
        self._locking = ClientLocks(self.ask, env, name)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._nodes = Nodes(ClusterIdentity(cluster_name, cluster_id, source), self._rng)
        self._rules = RequestExecutor(self._nodes, self._mint)
        self._links: Sequence[AsyncLink]
        self._runtime: _LoopRuntime
        self._deadlines: Deadlines
        self._completing: AsyncAckBatcher
        self._following: LeaderTracker | None = None
        self._closed = False
        self._supervisor: LocalSupervisor | None = None
        self._side_runtime = ThreadRuntime()
        parts = (self._nodes.cluster, self._clocks, None, keyring, lambda conn: None, name)
        self._side_links = [BlockingLink(each, *parts) for each in self._endpoints]
        side = Nodes(self._nodes.cluster, random.Random())
        side.begin(self._side_links, self._side_runtime)
        self._side_channel = SideChannel(self._nodes if self._simulated else side)  # a simulation has no threads

    @classmethod
    def from_config(
        cls,
        config: str | Path | Config,
        *,
        name: str = "",
        grace: float = GRACE_S,
        prefer: str = LEADER,
        credentials: str | Path | None = None,
    ) -> Self:
        """A client of the cluster that cluster.yaml describes: its path, or the Config read from it. Raises ConfigError.

        ``name``: of this program, for errors, logs and `raftcoord lock ls`. The default is its script and process:
        ``shipping.py (4711)``. ``grace``: seconds after the timeout of a transaction in which the client still asks for its
        outcome and carries it out. ``prefer``: "leader", or "any" to stay with a node that is chosen at random.
        ``credentials``: for a cluster with TLS, the file with this program's certificate or token. The default is the file
        that RAFTCOORD_CREDENTIALS names, or one next to the certificates of cluster.yaml.
        """
        from raftcoord.config import Config  # it brings PyYAML, which a client by addresses does not need
        from raftcoord.storage.files import founded_in

        read = config if isinstance(config, Config) else Config.load(config)
        endpoints = [NodeAddress(node.client.host, node.client.port, node.name) for node in read.nodes]
        resources = [each.name for each in read.resources]
        found, where = founded_in(node.data_dir for node in read.nodes)
        _load_transactions()
        return cls(
            endpoints,
            cluster_name=read.cluster,
            cluster_id=found,
            source=str(where) if found else "",
            name=name,
            resources=resources,
            grace=grace,
            prefer=prefer,
            keyring=keyring_for(read.tls, credentials),
        )

    @classmethod
    def from_addresses(
        cls,
        addresses: Iterable[str],
        *,
        name: str = "",
        grace: float = GRACE_S,
        prefer: str = LEADER,
        credentials: str | Path | None = None,
    ) -> Self:
        """A client of the nodes whose client ports are at ``addresses``, each ``host:port``. Raises ConfigError.

        ``grace``, ``prefer`` and ``credentials`` are those of ``from_config``.
        """
        from raftcoord.config import Address

        parsed = [Address.parse(address) for address in addresses]
        _load_transactions()
        endpoints = [NodeAddress(address.host, address.port) for address in parsed]
        return cls(endpoints, name=name, grace=grace, prefer=prefer, keyring=keyring_for(None, credentials))

    @classmethod
    def local(
        cls,
        directory: str | Path = "raftcoord-data",
        resources: Mapping[str, str] = MappingProxyType({}),
        *,
        name: str = "",
    ) -> Self:
        """See Client.local. It takes up to a few seconds when it has to start the node: call it before the event loop runs."""
        from raftcoord.processes.autostart import ensure_running
        from raftcoord.processes.supervisor import LocalSupervisor

        config = ensure_running(directory, resources)
        assert config.path is not None
        client = cls.from_config(config, name=name)
        client._supervisor = supervisor = LocalSupervisor(config.path)
        client._nodes.cluster.advice = supervisor.advice
        weakref.finalize(client, supervisor.close)
        supervisor.start()
        return client

    async def __aenter__(self) -> Self:
        self._bind(asyncio.get_running_loop())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Open calls end at once, as InDoubt if they may have been carried out."""
        if self._loop is not None and self._loop.is_closed():  # nothing of this client runs any more
            self._loop = None
        if self._loop not in (None, asyncio.get_running_loop()):
            raise LocalProtocolError("this client belongs to another event loop; close it there")
        async with AsyncExitStack() as ends:  # each runs, even if the one before was cancelled
            ends.push_async_callback(self._hang_up)
            if self._loop is not None:
                ends.push_async_callback(self._wait_for_releases)
                ends.push_async_callback(self._completing.close)
                ends.push_async_callback(self._locking.close)

    async def _wait_for_releases(self) -> None:
        until = self._time() + limits.RELEASE_WAIT_MS / 1000
        while self._side_channel.is_busy and self._time() < until:  # noqa: ASYNC110 - other threads end them
            await asyncio.sleep(RELEASED_POLL_S)

    def _close_side_channel(self) -> None:
        if self._supervisor is not None:
            self._supervisor.close()
        for link in self._side_links:
            link.close()
        self._side_runtime.close()

    async def _hang_up(self) -> None:
        self._closed = True
        self._close_side_channel()
        if self._loop is None:
            return
        self._loop = None
        if self._following is not None:
            self._following.close()
        await self._runtime.close()
        for link in self._links:
            await link.close()
        self._deadlines.close()
        await asyncio.sleep(0)  # the sockets are closed in the loop's next pass

    # -- transactions ---------------------------------------------------------------------------------------------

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

        ``timeout``: seconds (0.001 to 600) until an undecided transaction is aborted. ``wait``: "decided", or "completed" to
        return after every participant has carried out the outcome, or when ``timeout`` has passed.

        ``txid``: yours, so that you can submit the same transaction again, for example after a crash. It runs once, and each
        call returns the recorded outcome. Other payloads under that txid raise LocalProtocolError. An aborted transaction
        needs a new txid.

        ``locks``: names of up to 64 locks that the transaction holds until every participant has carried out the outcome. If
        one is not free in time, or this task holds it, the transaction is aborted, and ``Outcome.reason`` names the holder.
        In payloads ``{"$lock": "token"}`` is replaced by their fencing token.

        Raises InDoubt if the outcome is not known within the client's ``grace`` after ``timeout``, and Unavailable or
        Overloaded if nothing was attempted.
        """
        warn_inside(self, "submit")
        rules, wanted = self._rules_here(), self._locking.of_transaction(locks)
        if wanted is None:
            return await rules.submit(payloads, timeout, txid, wait, self.grace)
        with wanted.submitted() as held:
            return await rules.submit(payloads, timeout, txid, wait, self.grace, locks=held)

    async def saga(
        self,
        steps: Mapping[str, Payload],
        *,
        timeout: float = TIMEOUT_S,
        txid: TxId | str | None = None,
        wait: str = "decided",
    ) -> Outcome:
        """Like ``submit``, but one participant after another, in the order of ``steps``. Each does its work at once.

            await client.saga({"trips": {"guest": "alice"}, "flights": {"trip": {"$result": "trips.number"}}}, timeout=30)

        If a step says no, or does not answer, the earlier steps undo their work. ``{"$result": "trips.number"}`` is replaced
        by the ``number`` that the step of ``trips`` returned.

        ``timeout``: seconds for all steps together. ``wait``: "completed" also waits until the steps are undone, if they must
        be.
        """
        warn_inside(self, "saga")
        return await self._rules_here().submit(steps, timeout, txid, wait, self.grace, operations.SAGA)

    def submit_many(
        self,
        transactions: Transactions,
        *,
        concurrency: int = CONCURRENCY,
        timeout: float = TIMEOUT_S,
        wait: str = "decided",
    ) -> AsyncIterator[Outcome | NoOutcome]:
        """Submit many transactions, ``concurrency`` (1 to 1000) at a time. Yields what ``submit`` returns or raises, in order.

            async for result in client.submit_many({"stock": {"name": name, "amount": 1}} for name in names):
                print(bool(result))

        Each transaction is what ``submit`` takes, or a tuple of a txid and that, or of a txid, that and the names of its
        locks. A list of steps is a saga. With your own txids you can submit the same batch again after a crash.

        The iterable is read only while there is room. If you stop before the end, up to ``concurrency`` transactions may be
        decided without a result.
        """
        return Submissions(self, concurrency, timeout, wait).results(transactions)

    async def status(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """The state of a transaction: COMMITTED, ABORTED, UNDECIDED, or FORGOTTEN (older than the horizon).

        Changes nothing. Raises Unavailable if no node answers within ``timeout`` seconds.
        """
        return await self._rules_here().status(txid, timeout)

    async def outcome(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """Wait until a transaction is decided, by any program. Changes nothing.

        Returns UNDECIDED after ``timeout`` seconds (0.001 to 600). Raises Unavailable if no node answers.
        """
        return await self._rules_here().outcome(txid, timeout)

    async def watch(
        self, prefix: str = "", *, after: int | None = None
    ) -> AsyncIterator[WatchedOutcome | OutcomesMissed]:
        """Yield every outcome as it is recorded, of all transactions or of those whose txid begins with ``prefix``.

            async for seen in client.watch():
                print(seen)

        ``after``: the log index after which to begin. Several outcomes can have the same ``index``, so continue after the
        last ``index`` minus 1; some outcomes then come again. Without it, watching begins now.

        The nodes keep their newest few thousand log entries. If older ones are needed, an OutcomesMissed is yielded. Raises
        Unavailable if no node answers for 30 s. A program that may have got no outcome by then continues after the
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

        Returns COMMITTED or ABORTED, or FORGOTTEN if the transaction is finished and older than the horizon. ``branch``:
        returns what that prepared branch must do. That is ABORTED if the COMMIT does not name it, or is forgotten, and
        FORGOTTEN if damage was recorded for it. Raises InDoubt if no node confirms the outcome within ``timeout`` seconds,
        and Unavailable if no node could be asked.
        """
        return await self._rules_here().resolve(txid, branch, timeout)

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
        """Propose the outcome of a transaction that the caller coordinates. The first proposal counts.

        Returns the recorded outcome, which can differ from ``verdict``. ``branches``: those that must carry it out; report
        them with ``complete``. ``reason``, ``cause``, ``branch`` and ``code`` explain an abort, as in Outcome. The call can be
        repeated with the same txid, also after InDoubt.

        Raises Unavailable or Overloaded if nothing was attempted within ``timeout`` seconds, and InDoubt if no node confirms
        the outcome within the client's ``grace`` after that. Raises LocalProtocolError if a COMMIT with other branches is
        recorded, or the txid is older than the horizon.
        """
        return await self._rules_here().decide(
            txid, verdict, branches, reason, timeout, self.grace, cause, branch, code
        )

    async def complete(
        self, txid: TxId | str, branches: Iterable[str] | None = None, *, timeout: float = TIMEOUT_S
    ) -> None:
        """Report that ``branches`` (None: all) have carried out the outcome, so that it can be forgotten later.

        The call can be repeated. Raises Unavailable if no node confirms it within ``timeout`` seconds.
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

        ``locks``: names of up to 64 locks that the transaction holds until all databases have carried out the outcome. If one
        is not free in time, the block raises NotLocked or Deadlock before it begins.

        ``wait``: "decided", or "completed" to end the block after every called participant has carried out the outcome, or
        when ``timeout`` has passed.
        """
        warn_inside(self, "transaction")
        from raftcoord.client.txn.transaction import AsyncTransaction

        return AsyncTransaction(self, timeout, self._locking.of_transaction(locks), wait)

    def snapshot(self, *, timeout: float = TIMEOUT_S, **connections: Any) -> AsyncSnapshot:
        """Read several databases at one moment: each transaction is visible in all of them or in none.

            async with client.snapshot(ledger=pg, orders=my):
                ...

        ``connections``: by the names of their resources, as for ``enlist``. Read over them; writes are refused. ``timeout``:
        seconds (0.001 to 600) until the block begins. Raises Unavailable if the databases did not agree in that time, or at
        the end of the block if a table was truncated or replaced during it: then read everything again.
        """
        self._bind(asyncio.get_running_loop())
        from raftcoord.client.txn.snapshots import AsyncSnapshot

        return AsyncSnapshot(self, connections, timeout, self._lost_until_ms)

    def _lost_until_ms(self) -> int:
        """Before when decisions may be lost, as far as nodes have told."""
        return max((link.lost_until_ms for link in self._links), default=0)

    async def run(
        self, work: Work[_T], *, attempts: int = ATTEMPTS, timeout: float = TIMEOUT_S, wait: str = "decided"
    ) -> _T:
        """Call ``work(tx)`` in a transaction, and again in a new one if nothing was committed. Returns the result of ``work``.

            async def buy(tx):
                ledger = await tx.borrow(pool.acquire(), "ledger")
                await ledger.execute("UPDATE accounts SET amount = amount - 10")

            await client.run(buy, timeout=10)

        It retries after an abort whose ``cause`` is retryable, after Unavailable and Overloaded, and after a deadlock,
        serialization failure or lock timeout of a database. If the outcome is in doubt, it asks for it first. It raises any
        other error, and the last one.

        Work on enlisted connections and calls of participants are undone before the next attempt; other work is not.
        ``attempts``: how many at most. ``timeout`` and ``wait``: as in ``transaction``, for each attempt. The pauses grow
        from 50 ms to 2 s.
        """
        warn_inside(self, "run")
        self._bind(asyncio.get_running_loop())
        from raftcoord.client.txn import retry

        return await retry.run_async(self, work, attempts, timeout, self._rng, wait)

    async def admit(self, txid: TxId, timeout: float) -> str:
        """The cluster's id. Raises Unavailable, FutureTxid or ForgottenTxid if no transaction can begin under ``txid``."""
        return await self._rules_here().admit(txid, timeout)

    async def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """Ask the nodes for a short pause of commits over two or more of ``branches``; without branches it ends."""
        await self._rules_here().pause_commits(reader, branches)

    async def cluster_id(self, *, timeout: float = TIMEOUT_S) -> str:
        """The cluster's id: 16 hexadecimal digits. Raises Unavailable if no node answers within ``timeout`` seconds."""
        return await self._rules_here().cluster_id(timeout)

    def _complete_later(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Report ``branches`` complete in the background."""
        self._completing.add(txid, branches)

    # -- looking --------------------------------------------------------------------------------------------------

    async def transactions(
        self,
        state: State | str | None = None,
        *,
        limit: int = 100,
        before: TxId | str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> list[Row]:
        """Recorded decisions as one node has stored them, newest first. The latest changes can be missing.

        ``state``: "committed", "aborted", "open" (a branch has not acknowledged), or None for all. ``limit``: 1 to 1000.
        ``before``: only txids below this one, for the next page. ``timeout``: of each answer. Raises Unavailable.
        """
        wanted = operations.TRANSACTIONS.given(state, limit, before)
        rows, left, is_cut = list[Row](), wanted.limit, True
        while is_cut and left > 0:
            page = await self.ask(operations.TRANSACTIONS, wanted.state, left, wanted.before, timeout=timeout)
            rows += page.rows
            left, is_cut = left - len(page.rows), page.is_cut
            wanted = wanted._replace(before=rows[-1]["txid"] if rows else None)
        return rows

    async def show(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Row | None:
        """The recorded decision with its branches, or None if the node has none. Raises Unavailable."""
        return await self.ask(operations.SHOW, txid, timeout=timeout)

    async def node_info(self, node_name: str | None = None, *, timeout: float = TIMEOUT_S) -> NodeStatus:
        """The status of the named node, or of any. Raises Unavailable, and LocalProtocolError for an unknown name."""
        if node_name is None:
            return await self.ask(operations.NODE, timeout=timeout)
        seconds = fields.seconds(timeout)
        loop = self._bind(asyncio.get_running_loop())
        deadline = loop.time() + seconds
        if self._nodes.named(node_name) is None:
            await self.nodes(timeout=seconds)  # names are learned from hellos
        link = self._nodes.named(node_name)
        if link is None:
            known = ", ".join(sorted(link.node or str(link) for link in self._nodes.links))
            raise LocalProtocolError(f"no node that answers is called {node_name!r}; the nodes are {known}")
        return await self._ask_at(link, deadline, operations.NODE)

    async def nodes(self, *, timeout: float = 2.0) -> dict[str, NodeStatus | RaftcoordError]:
        """The status of each node, or the error, by the node's name (its address, if the name is not known).

        ``timeout`` begins after host names were looked up, which takes up to 10 s if a name server does not answer.
        """
        return await self.ask_each(operations.NODE, timeout=timeout)

    async def why(self, txid: TxId | str, *, timeout: float = 2.0) -> Why:
        """Explain a transaction from the histories of all nodes: sentences, and one timeline.

        ``timeout``: of each node's answer. Nodes that do not answer are named in ``unknown``. Raises Unavailable if none
        does.
        """
        made = fields.txid(txid)
        told = await self.ask_each(operations.TRACE, made, timeout=timeout)
        traces = [each for each in told.values() if isinstance(each, Trace)]
        if not traces:
            each = "; ".join(f"{name}: {briefly(str(error))}" for name, error in told.items())
            raise Unavailable(f"no node answers ({each}). `raftcoord status` shows which nodes are down: start them")
        is_finished = any(
            trace.row and trace.row["state"] is not State.UNDECIDED and not trace.row["outstanding"] for trace in traces
        )
        problems = [] if is_finished else problems_of(await self.nodes(timeout=timeout))
        answer: Answer | RaftcoordError | None = None
        if not any(trace.row and trace.row["state"] is not State.UNDECIDED for trace in traces):
            try:
                answer = await self.status(made, timeout=timeout)
            except RaftcoordError as error:
                answer = error
            if isinstance(answer, Answer) and answer.final:  # it was decided a moment ago
                told = await self.ask_each(operations.TRACE, made, timeout=timeout)
        return explained(made, told, answer, problems)

    async def ask_each(
        self, operation: Operation[R, A], *given: Any, timeout: float = 2.0
    ) -> dict[str, A | RaftcoordError]:
        """Ask every node for an operation. Returns each answer, or the error, by the node's name."""
        seconds = fields.seconds(timeout)
        loop = self._bind(asyncio.get_running_loop())
        await asyncio.gather(*(link.destination.look_up() for link in self._nodes.links if link.conn is None))
        deadline = loop.time() + seconds

        async def ask(link: Link) -> A | RaftcoordError:
            try:
                return await self._ask_at(link, deadline, operation, *given)
            except RaftcoordError as error:
                return error

        found = await asyncio.gather(*map(ask, self._nodes.links))
        return {link.node or str(link): each for link, each in zip(self._nodes.links, found, strict=True)}

    # -- operating ------------------------------------------------------------------------------------------------

    async def add_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Add the node ``node_name`` to the cluster. It gets the ledger, and votes when it has caught up.

        It must run, in an empty data directory and with a cluster.yaml that names the members and itself. Returns ``node``,
        ``step``, ``by`` (the leader), ``epoch`` and ``members``. ``why``: for the audit log. The call can be repeated. Raises
        LocalProtocolError if the change is not possible, and Unavailable if it was not done within ``timeout`` seconds.
        """
        return await self._change_members("add", node_name, why, timeout)

    async def remove_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Remove the node ``node_name`` from the cluster. See ``add_node``. Refused if the other voters that run would have no
        majority.
        """
        return await self._change_members("remove", node_name, why, timeout)

    async def replace_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Replace the node ``node_name``, whose data is lost, by the new one that runs under its name.

        The old one must be stopped, and the new one must run in an empty data directory. See ``add_node``; the result also
        has the new ``identity``, and ``enrolled_by``, the node that was asked.
        """
        done = await self._change_members("replace", node_name, why, timeout)
        identity = next((each.get("identity", "") for each in done["members"] if each["name"] == node_name), "")
        return {**done, "identity": identity, "enrolled_by": done["by"]}

    async def _change_members(self, step: str, node_name: str, why: str, timeout: float) -> dict[str, Any]:
        return await self.ask(operations.CHANGE_MEMBERS, step, node_name, why, timeout=timeout)

    async def lower_horizon(
        self, who: str, *, after_ms: int = 0, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Lower a horizon that is in the future, so that new txids are accepted again in a few minutes.

        Forgotten transactions stay forgotten. ``who``: your name. ``after_ms``: the latest time (Unix, ms) that the clock of
        any client showed while the horizon was wrong, if it was ahead of the nodes. Returns ``was_ms``, ``horizon_ms``,
        ``who`` and ``at_ms``. Raises Unavailable if a node does not run, a clock is wrong, or there is no leader.
        """
        return await self._ask_leader(operations.LOWER_HORIZON, who, after_ms, why, timeout=timeout)

    async def _ask_leader(self, operation: Operation[R, A], *values: Any, timeout: float) -> A:
        given = operation.given(*values)
        deadline = asyncio.get_running_loop().time() + fields.seconds(timeout)
        leader = leader_among(await self.nodes(timeout=min(timeout, 2.0)))
        link = None if leader is None else self._nodes.named(leader.name)
        if link is None:
            raise Unavailable("there is no leader, so nothing was changed; start the nodes that do not run")
        return await self._ask_at(link, deadline, operation, *given)

    async def raise_version(self, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Let the cluster use the new features of the release that its leader runs. No node can go back after that.

        Returns ``was`` and ``version``, which are equal if it was done before. Raises Unavailable if a member runs an earlier
        release than the leader or does not answer; then nothing is changed. A leader that still runs the earlier release finds
        nothing to do, and returns equal versions too.
        """
        return await self._ask_leader(operations.RAISE_VERSION, why, timeout=timeout)

    async def participants(self, *, timeout: float = TIMEOUT_S) -> list[ParticipantRow]:
        """All participants whose state the node knows, or that are connected to it, by name. Raises Unavailable."""
        page: Page[ParticipantRow] = await self.ask(operations.PARTICIPANTS, timeout=timeout)
        rows = page.rows
        while page.is_cut:
            page = await self.ask(operations.PARTICIPANTS, rows[-1].name, timeout=timeout)
            rows += page.rows
        return rows

    async def replace_participant(
        self, name: str, who: str, *, identity: str | None = None, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Accept another state for a participant whose state is lost.

        ``identity``: of the new state (32 hexadecimal digits). The default is the one that a node has refused under that
        name, so start the participant on its new state first. ``who``: your name. Branches that were prepared in the old
        state are recorded as damage. Returns ``name``, ``identity``, ``before``, ``who`` and ``at_ms``. The call can be
        repeated. Raises LocalProtocolError if the old state is connected or the name is unknown, and Unavailable if no other
        state was refused, or no node confirms the change within ``timeout`` seconds.
        """
        return await self.ask(operations.REPLACE_PARTICIPANT, name, identity, who, why, timeout=timeout)

    async def forget_participant(
        self, name: str, who: str, *, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Forget the state of a participant that does not exist any more. The next one of that name is accepted.

        Raises the same errors as ``replace_participant``.
        """
        return await self.ask(operations.FORGET_PARTICIPANT, name, who, why, timeout=timeout)

    async def acts(self, *, limit: int = 100, before: TxId | None = None, timeout: float = TIMEOUT_S) -> list[ActRow]:
        """The audit log of operators, newest first: who, what, when and why.

        ``limit``: 1 to 1,000. ``before``: the ``key`` of the last row, for the next page. Raises Unavailable.
        """
        return (await self.ask(operations.ACTS, limit, before, timeout=timeout)).rows

    # -- damage ---------------------------------------------------------------------------------------------------

    async def damages(
        self, txid: TxId | str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S
    ) -> DamagePage:
        """Damaged branches as one node has applied them, first those that are not acknowledged, newest first.

        ``txid``: only of that transaction. ``limit``: 1 to 500. Raises Unavailable.
        """
        return await self.ask(operations.DAMAGES, limit, txid, timeout=timeout)

    async def report_damage(self, txid: TxId | str, branch: str, what: str, *, timeout: float = TIMEOUT_S) -> None:
        """Record that ``branch`` was finished outside the protocol. The first record for a branch is kept.

        ``what``: what happened, in 1 to 500 characters. The call can be repeated. Raises Unavailable if no node confirms it
        within ``timeout`` seconds.
        """
        await self.ask(operations.REPORT_DAMAGE, txid, branch, what, timeout=timeout)

    async def acknowledge(self, txid: TxId | str, branch: str, who: str, *, timeout: float = TIMEOUT_S) -> DamageRow:
        """Record that ``who`` has corrected the damage of ``branch``. The ledger stops waiting for that branch.

        Returns the recorded damage; ``acknowledged_by`` can be an earlier name. It stays in the list until it is older than
        the horizon. The call can be repeated. Raises LocalProtocolError if there is no such damage, and Unavailable if no
        node confirms it within ``timeout`` seconds.
        """
        return await self.ask(operations.ACKNOWLEDGE, txid, branch, who, timeout=timeout)

    async def acknowledge_all(
        self, who: str, *, upto_ms: int, branch: str | None = None, timeout: float = TIMEOUT_S
    ) -> int:
        """Like ``acknowledge``, for all damage that is not acknowledged. Returns the number of branches.

        ``upto_ms``: only damage that was reported until then (Unix time, ms): the ``at_ms`` of the newest that you have seen.
        ``branch``: only of that name. ``timeout``: for each 500 of them.
        """
        count, left = 0, 1
        while left:
            done = await self.ask(operations.ACKNOWLEDGE_ALL, branch, upto_ms, who, timeout=timeout)
            count, left = count + done.acknowledged, done.left
        return count

    async def close_branches(
        self, branches: Mapping[TxId, Sequence[str]], who: str, why: str, *, timeout: float = TIMEOUT_S
    ) -> int:
        """Stop waiting for branches that will never come back, and free their locks. Returns how many were closed.

        ``branches``: at most 500 in all, by txid. ``who`` and ``why``: for the audit log. Outcomes do not change: a branch
        that comes back still gets COMMIT. The call can be repeated. Raises LocalProtocolError, and closes none, if a
        transaction is not decided or a participant is connected, and Unavailable if no node confirms it within ``timeout``
        seconds.
        """
        return await self.ask(operations.CLOSE, branches, who, why, timeout=timeout)

    async def record_outcome(
        self,
        txid: TxId | str,
        verdict: Verdict,
        branches: Sequence[str],
        who: str,
        why: str,
        *,
        timeout: float = TIMEOUT_S,
    ) -> Answer:
        """Record the outcome of a transaction whose decision was lost with the disks of the nodes.

        ``branches``: those that are still prepared and must carry out the outcome. ``who`` and ``why``: for the audit log.
        Returns the recorded outcome; the first one counts. The call can be repeated. Raises LocalProtocolError if no decision
        of that time was lost, and InDoubt or Unavailable if no node confirms it within ``timeout`` seconds.
        """
        made = fields.txid(txid)
        known = await self.ask(operations.RECORD_OUTCOME, made, verdict, branches, who, why, timeout=timeout)
        return as_answer(made, known)

    # -- locks ----------------------------------------------------------------------------------------------------

    def lock(
        self, name: str, *, timeout: float = TIMEOUT_S, ttl: float = TTL_S, shared: bool = False, wound: bool = False
    ) -> AsyncLock:
        """A lock that one program in the whole cluster holds at a time.

            async with client.lock("order:4711", timeout=5, ttl=10) as lock:
                ...

        ``timeout``: seconds (0.001 to 600) to wait; then NotLocked. Programs get the lock in the order in which they asked.
        ``ttl``: seconds (1 to 600) after which others get it if this program dies or stands still. Until then it is renewed
        in the background. ``shared``: hold it together with other programs that ask for a shared lock.

        A program that stood still for longer than ``ttl`` has lost the lock. Then ``lock.lost`` is true, and ``lock.token``,
        ``lock.check()`` and the end of the block raise LockLost. A paused virtual machine may not detect that, so protect
        your data with a fence (``tx.fence``).

        ``wound``: take the lock from a task that began later and also uses ``wound``. It notices that at its next renewal, so
        use a fence.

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

    async def held_locks(
        self, name: str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S
    ) -> Page[LockRow]:
        """The holders of locks and the waiting programs, earliest first: of all locks, or of ``name``.

        The newest changes can be missing, because one node answers.
        """
        return await self.ask(operations.LOCKS, limit, name, timeout=timeout)

    async def break_lock(self, name: str, who: str, why: str, *, timeout: float = TIMEOUT_S) -> None:
        """Take a lock away from its holders, who notice it at their next renewal. ``who`` and ``why``: for the audit log.

        Raises LocalProtocolError if no program holds it. After Unavailable, check ``held_locks`` before you repeat the call:
        it would take the lock from the next holder.
        """
        await self.ask(operations.BREAK_LOCK, name, who, why, timeout=timeout)

    # -- asking ---------------------------------------------------------------------------------------------------

    async def ask(self, operation: Operation[R, A], *given: Any, timeout: float = TIMEOUT_S) -> A:
        """Ask for any operation of the table (api/operations.py), with its arguments except the timeout.

        Raises LocalProtocolError for invalid arguments, and Unavailable, Overloaded or InDoubt.
        """
        return await self._rules_here().ask(operation, given, timeout)

    async def _ask_at(self, link: Link, deadline: float, operation: Operation[R, A], *given: Any) -> A:
        """The same, at that node only, once."""
        return await self._rules_here().ask_at(link, deadline, operation, *given)

    def _rules_here(self) -> RequestExecutor:
        """The rules, in the running loop."""
        self._bind(asyncio.get_running_loop())
        return self._rules

    async def _bring(self, wanted: Callable[[RequestExecutor], Coroutine[Any, Any, _T]]) -> _T:
        """The result of a request by the rules, for the synchronous client."""
        return await wanted(self._rules_here())

    def _bind(self, loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop:
        """Belong to ``loop`` from the first use on."""
        if self._loop is loop:
            return loop
        if self._closed:
            raise LocalProtocolError("this client is closed; make a new one")
        if self._loop is not None:
            raise LocalProtocolError("this client belongs to another event loop; make one for each loop")
        self._loop = loop
        if self._supervisor is not None:
            self._supervisor.start()  # the client may have been made before a fork
        self._deadlines = Deadlines(loop)
        self._completing = AsyncAckBatcher(loop, self.complete)
        self._runtime = _LoopRuntime(loop)
        self._following = LeaderTracker(self._nodes) if self._follows else None
        parts = (self._nodes.cluster, self._clocks, self._following, self._keyring, self._deadlines, self._name)
        self._links = [AsyncLink(each, *parts) for each in self._endpoints]
        self._nodes.begin(self._links, self._runtime)
        return loop

    def _time(self) -> float:
        return 0.0 if self._loop is None else self._loop.time()

    def _mint(self) -> TxId:
        if self._simulated:
            return TxId.new(self._wall_ms(), self._rng.randbytes(10))
        return TxId.new()


class _LoopRuntime:
    """See Runtime."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.time = loop.time
        self._loop = loop
        self._begun: set[asyncio.Task[None]] = set()

    async def rest(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def later(self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]]) -> Timer:
        return self._loop.call_later(seconds, self._begin, work)

    def _begin(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        task = self._loop.create_task(work())
        self._begun.add(task)
        task.add_done_callback(self._begun.discard)

    async def close(self) -> None:
        """Cancel all tasks."""
        for task in self._begun:
            task.cancel()
        await asyncio.gather(*self._begun, return_exceptions=True)

    async def together(self, each: Sequence[Coroutine[Any, Any, _T]], is_enough: Callable[[_T], bool]) -> list[_T]:
        tasks = [asyncio.ensure_future(one) for one in each]
        found: list[_T] = []
        try:
            for ended in asyncio.as_completed(tasks):
                found.append(await ended)
                if is_enough(found[-1]):
                    break
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return found
