"""The synchronous client: the methods of the asynchronous one, in the threads of its callers.

Transactions (submit, decide, status, resolve, complete, and the requests of a transaction block) use blocking connections that
all threads share (rpc/blocking.py), by the rules of both clients (transport/requests.py, transport/leader.py). Rare
requests, such as listings and members, go to an AsyncClient, which runs in a thread from the first of them on.

Any number of threads may use a client. Ctrl-C ends the wait of one thread, and the others keep their connections; over TLS one
connection may be closed, and their requests are then sent again. After a fork the child must make a new client.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from time import sleep
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.api import operations
from raftcoord.api.answers import ActRow, DamagePage, DamageRow, NodeStatus, Page, ParticipantRow, Row
from raftcoord.api.explain import Why
from raftcoord.api.locks import LockRow
from raftcoord.api.operations import A, Operation, R
from raftcoord.api.watches import OutcomesMissed, WatchedOutcome, WatchPosition
from raftcoord.client.asynchronous import RELEASED_POLL_S, WATCH_S, AsyncClient, not_an_address
from raftcoord.client.background import Background
from raftcoord.client.batch import CONCURRENCY, Submissions, Transactions
from raftcoord.client.locks import TTL_S, Lock, flow_of_thread
from raftcoord.client.transport.acks import Ack, AckBatcher
from raftcoord.client.transport.blocking_link import BlockingLink, ThreadRuntime
from raftcoord.client.transport.deadlines import ATTEMPTS, GRACE_S, TIMEOUT_S
from raftcoord.client.transport.leader import LEADER, LeaderTracker
from raftcoord.client.transport.nodes import Nodes
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.context import warn_inside
from raftcoord.client.txn.locks import TransactionLocks
from raftcoord.errors import AbortCause, LocalProtocolError, RaftcoordError
from raftcoord.rpc.blocking import SharedConnection
from raftcoord.telemetry.events import Observers
from raftcoord.types import Answer, NoOutcome, Outcome, Payload, State, TxId, Verdict

if TYPE_CHECKING:
    from raftcoord.client.txn.retry import Work
    from raftcoord.client.txn.snapshots import Snapshot
    from raftcoord.client.txn.transaction import Transaction
    from raftcoord.config import Config

_T = TypeVar("_T")

_NOTICE_S: Final = 0.05
"""How often the unused connections are checked (s). Each check is a system call, and lets other threads run."""


class Client:
    """A client of one cluster, for any number of threads. Each method does the same as that of AsyncClient, without ``await``.

        with Client.from_config("cluster.yaml") as client:
            outcome = client.submit({"stock": {"name": "tea", "amount": 1}})

    Make it with ``from_config``, ``from_addresses`` or ``local``, after any fork. ``with`` closes it; otherwise call
    ``client.close()``. If Ctrl-C interrupts ``submit`` or ``decide``, the transaction may have been decided: give it a txid,
    and ``resolve`` that.
    """

    def __init__(self, asynchronous: AsyncClient) -> None:
        """Takes over a client that has not been used yet; ``from_config`` and ``from_addresses`` make one."""
        if not isinstance(asynchronous, AsyncClient):
            raise not_an_address("Client")
        self._client = asynchronous
        self._background = Background(asynchronous)
        self._pid = os.getpid()
        self._closing = threading.Lock()
        self._closed = False
        self._busy: set[int] = set()  # threads that use the shared connections
        self._notice_at = 0.0
        self._completing = AckBatcher(self._report, self._listen)
        cluster = asynchronous._nodes.cluster  # shared: either client may receive the id of the cluster first
        self._nodes = Nodes(cluster, asynchronous._rng)
        self._following = LeaderTracker(self._nodes) if asynchronous._follows else None
        keyring = asynchronous._keyring
        parts = (
            cluster,
            asynchronous._clocks,
            self._following,
            keyring,
            self._completing.send_along,
            asynchronous._name,
        )
        self._links = [BlockingLink(each, *parts) for each in asynchronous._endpoints]
        self._nodes.begin(self._links, ThreadRuntime(self._busily))
        self._rules = RequestExecutor(self._nodes, TxId.new)
        self._events = Observers(monotonic)
        self._side_channel = asynchronous._side_channel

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
        return cls(AsyncClient.from_config(config, name=name, grace=grace, prefer=prefer, credentials=credentials))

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
        made = AsyncClient.from_addresses(addresses, name=name, grace=grace, prefer=prefer, credentials=credentials)
        return cls(made)

    @classmethod
    def local(
        cls,
        directory: str | Path = "raftcoord-data",
        resources: Mapping[str, str] = MappingProxyType({}),
        *,
        name: str = "",
    ) -> Self:
        """A client of a cluster with one node in ``directory``, for the programs of this machine. No cluster.yaml is needed.

            client = Client.local("raftcoord-data", resources={"orders": "postgresql://shop@127.0.0.1/orders"})

        The first program that calls it starts the node and the resolver in the background; later ones connect to them. Both
        keep running when the program ends: ``raftcoord down -c DIRECTORY`` stops them. Until it is closed, the client
        restarts either of them if it dies. Decisions are stored only on this disk.

        ``resources``: the URLs of your databases, by the names for ``enlist``. Raises ConfigError if the directory already
        has another database under one of the names. A new password is accepted.
        """
        return cls(AsyncClient.local(directory, resources, name=name))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Open calls in other threads end as InDoubt or Unavailable."""
        if os.getpid() != self._pid or not self._closing.acquire(blocking=False):
            return
        self._closed = True
        # A signal handler may have stopped the reader.
        self._completing.close(may_wait=threading.get_ident() not in self._busy)
        until = monotonic() + limits.RELEASE_WAIT_MS / 1000
        while self._side_channel.is_busy and monotonic() < until:
            sleep(RELEASED_POLL_S)
        self._client._close_side_channel()
        if self._following is not None:
            self._following.close()
        for link in self._links:
            link.close()
        self._completing.join()
        self._background.close()

    def submit(
        self,
        payloads: Mapping[str, Payload],
        *,
        timeout: float = TIMEOUT_S,
        txid: TxId | str | None = None,
        wait: str = "decided",
        locks: Iterable[str] = (),
    ) -> Outcome:
        """Run a transaction over the participants in ``payloads``, and return the recorded outcome.

            outcome = client.submit({"stock": {"name": "tea", "amount": 1}, "billing": {"cents": 300}})
            if not outcome:
                print(outcome.cause, outcome.reason)

        ``timeout``: seconds (0.001 to 600) until an undecided transaction is aborted. ``wait``: "decided", or "completed" to
        return after every participant has carried out the outcome, or when ``timeout`` has passed.

        ``txid``: yours, so that you can submit the same transaction again, for example after a crash. It runs once, and each
        call returns the recorded outcome. Other payloads under that txid raise LocalProtocolError. An aborted transaction
        needs a new txid.

        ``locks``: names of up to 64 locks that the transaction holds until every participant has carried out the outcome. If
        one is not free in time, or this thread holds it, the transaction is aborted, and ``Outcome.reason`` names the holder.
        In payloads ``{"$lock": "token"}`` is replaced by their fencing token.

        Raises InDoubt if the outcome is not known within the client's ``grace`` after ``timeout``, and Unavailable or
        Overloaded if nothing was attempted.
        """
        warn_inside(self, "submit")
        wanted = self._locks_of_transaction(locks)
        if wanted is None:
            return self._bring(lambda rules: rules.submit(payloads, timeout, txid, wait, self.grace))
        with wanted.submitted() as held:
            return self._bring(lambda rules: rules.submit(payloads, timeout, txid, wait, self.grace, locks=held))

    def _locks_of_transaction(self, names: Iterable[str]) -> TransactionLocks | None:
        return self._client._locking.of_transaction(names, flow_of_thread())

    def saga(
        self,
        steps: Mapping[str, Payload],
        *,
        timeout: float = TIMEOUT_S,
        txid: TxId | str | None = None,
        wait: str = "decided",
    ) -> Outcome:
        """Like ``submit``, but one participant after another, in the order of ``steps``. Each does its work at once.

            client.saga({"trips": {"guest": "alice"}, "flights": {"trip": {"$result": "trips.number"}}}, timeout=30)

        If a step says no, or does not answer, the earlier steps undo their work. ``{"$result": "trips.number"}`` is replaced
        by the ``number`` that the step of ``trips`` returned.

        ``timeout``: seconds for all steps together. ``wait``: "completed" also waits until the steps are undone, if they must
        be.
        """
        warn_inside(self, "saga")
        return self._bring(lambda rules: rules.submit(steps, timeout, txid, wait, self.grace, operations.SAGA))

    def submit_many(
        self,
        transactions: Transactions,
        *,
        concurrency: int = CONCURRENCY,
        timeout: float = TIMEOUT_S,
        wait: str = "decided",
    ) -> Iterator[Outcome | NoOutcome]:
        """Submit many transactions, ``concurrency`` (1 to 1000) at a time. Yields what ``submit`` returns or raises, in order.

            for result in client.submit_many({"stock": {"name": name, "amount": 1}} for name in names):
                print(bool(result))

        Each transaction is what ``submit`` takes, or a tuple of a txid and that, or of a txid, that and the names of its
        locks. A list of steps is a saga. With your own txids you can submit the same batch again after a crash.

        The iterable is read only while there is room. If you stop before the end, up to ``concurrency`` transactions may be
        decided without a result.
        """
        warn_inside(self, "submit_many")
        self._check_usable()
        submissions = Submissions(self._client, concurrency, timeout, wait)
        return submissions.results_from(self._background, transactions, flow_of_thread())

    def status(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """The state of a transaction: COMMITTED, ABORTED, UNDECIDED, or FORGOTTEN (older than the horizon).

        Changes nothing. Raises Unavailable if no node answers within ``timeout`` seconds.
        """
        return self._bring(lambda rules: rules.status(txid, timeout))

    def outcome(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """Wait until a transaction is decided, by any program. Changes nothing.

        Returns UNDECIDED after ``timeout`` seconds (0.001 to 600). Raises Unavailable if no node answers.
        """
        return self._bring(lambda rules: rules.outcome(txid, timeout))

    def watch(self, prefix: str = "", *, after: int | None = None) -> Iterator[WatchedOutcome | OutcomesMissed]:
        """Yield every outcome as it is recorded, of all transactions or of those whose txid begins with ``prefix``.

            for seen in client.watch():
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
                page = self.ask(operations.WATCH, watched.after, prefix, timeout=WATCH_S)
            yield from watched.take(page)

    def resolve(self, txid: TxId | str, *, branch: str | None = None, timeout: float = TIMEOUT_S) -> Answer:
        """The final outcome of a transaction. If it is undecided, this call aborts it.

        Returns COMMITTED or ABORTED, or FORGOTTEN if the transaction is finished and older than the horizon. ``branch``:
        returns what that prepared branch must do. That is ABORTED if the COMMIT does not name it, or is forgotten, and
        FORGOTTEN if damage was recorded for it. Raises InDoubt if no node confirms the outcome within ``timeout`` seconds,
        and Unavailable if no node could be asked.
        """
        return self._bring(lambda rules: rules.resolve(txid, branch, timeout))

    def decide(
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
        return self._bring(
            lambda rules: rules.decide(txid, verdict, branches, reason, timeout, self.grace, cause, branch, code)
        )

    def complete(self, txid: TxId | str, branches: Iterable[str] | None = None, *, timeout: float = TIMEOUT_S) -> None:
        """Report that ``branches`` (None: all) have carried out the outcome, so that it can be forgotten later.

        The call can be repeated. Raises Unavailable if no node confirms it within ``timeout`` seconds.
        """
        return self._bring(lambda rules: rules.ask(operations.COMPLETE, (txid, branches), timeout))

    def transaction(
        self, *, timeout: float = TIMEOUT_S, locks: Iterable[str] = (), wait: str = "decided"
    ) -> Transaction:
        """A transaction over your database connections, and participants that you call.

            with client.transaction(timeout=10) as tx:
                orders = tx.enlist(connection, "orders")
                parcel = tx.call("warehouse", {"item": "tea"})
                orders.execute("INSERT INTO orders (parcel) VALUES (%s)", [parcel["id"]])

        ``timeout``: seconds (0.001 to 600) from here until the transaction is aborted if it is not decided.

        ``locks``: names of up to 64 locks that the transaction holds until all databases have carried out the outcome. If one
        is not free in time, the block raises NotLocked or Deadlock before it begins.

        ``wait``: "decided", or "completed" to end the block after every called participant has carried out the outcome, or
        when ``timeout`` has passed.
        """
        warn_inside(self, "transaction")
        from raftcoord.client.txn.transaction import Transaction

        return Transaction(self, timeout, self._complete_later, self._locks_of_transaction(locks), wait)

    def snapshot(self, *, timeout: float = TIMEOUT_S, **connections: Any) -> Snapshot:
        """Read several databases at one moment: each transaction is visible in all of them or in none.

            with client.snapshot(ledger=pg, orders=my):
                ...

        ``connections``: by the names of their resources, as for ``enlist``. Read over them; writes are refused. ``timeout``:
        seconds (0.001 to 600) until the block begins. Raises Unavailable if the databases did not agree in that time, or at
        the end of the block if a table was truncated or replaced during it: then read everything again.
        """
        from raftcoord.client.txn.snapshots import Snapshot

        return Snapshot(self, connections, timeout, self._lost_until_ms)

    def _lost_until_ms(self) -> int:
        return max((link.lost_until_ms for link in self._links), default=0)

    def run(self, work: Work[_T], *, attempts: int = ATTEMPTS, timeout: float = TIMEOUT_S, wait: str = "decided") -> _T:
        """Call ``work(tx)`` in a transaction, and again in a new one if nothing was committed. Returns the result of ``work``.

            def buy(tx):
                ledger = tx.borrow(pool.connection(), "ledger")
                ledger.execute("UPDATE accounts SET amount = amount - 10")

            client.run(buy, timeout=10)

        It retries after an abort whose ``cause`` is retryable, after Unavailable and Overloaded, and after a deadlock,
        serialization failure or lock timeout of a database. If the outcome is in doubt, it asks for it first. It raises any
        other error, and the last one.

        Work on enlisted connections and calls of participants are undone before the next attempt; other work is not.
        ``attempts``: how many at most. ``timeout`` and ``wait``: as in ``transaction``, for each attempt. The pauses grow
        from 50 ms to 2 s.
        """
        warn_inside(self, "run")
        from raftcoord.client.txn import retry

        return retry.run(self, work, attempts, timeout, self._client._rng, wait)

    def cluster_id(self, *, timeout: float = TIMEOUT_S) -> str:
        """The cluster's id: 16 hexadecimal digits. Raises Unavailable if no node answers within ``timeout`` seconds."""
        return self._bring(lambda rules: rules.cluster_id(timeout))

    @property
    def events(self) -> Observers:
        """Who observes the transactions of this client. An observer is called in the thread that uses the transaction."""
        return self._events

    def admit(self, txid: TxId, timeout: float) -> str:
        """The cluster's id. Raises Unavailable, FutureTxid or ForgottenTxid if no transaction can begin under ``txid``."""
        return self._bring(lambda rules: rules.admit(txid, timeout))

    def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """Ask the nodes for a short pause of commits over two or more of ``branches``; without branches it ends."""
        return self._bring(lambda rules: rules.pause_commits(reader, branches))

    def ask(self, operation: Operation[R, A], *given: Any, timeout: float = TIMEOUT_S) -> A:
        """Ask for any operation of the table (api/operations.py), with its arguments except the timeout.

        Raises LocalProtocolError for invalid arguments, and Unavailable, Overloaded or InDoubt.
        """
        return self._bring(lambda rules: rules.ask(operation, given, timeout))

    def ask_each(self, operation: Operation[R, A], *given: Any, timeout: float = 2.0) -> dict[str, A | RaftcoordError]:
        """Ask every node for an operation. Returns each answer, or the error, by the node's name."""
        return self._run(lambda: self._client.ask_each(operation, *given, timeout=timeout))

    def transactions(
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
        return self._run(lambda: self._client.transactions(state, limit=limit, before=before, timeout=timeout))

    def show(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Row | None:
        """The recorded decision with its branches, or None if the node has none. Raises Unavailable."""
        return self._run(lambda: self._client.show(txid, timeout=timeout))

    def node_info(self, node_name: str | None = None, *, timeout: float = TIMEOUT_S) -> NodeStatus:
        """The status of the named node, or of any. Raises Unavailable, and LocalProtocolError for an unknown name."""
        return self._run(lambda: self._client.node_info(node_name, timeout=timeout))

    def nodes(self, *, timeout: float = 2.0) -> dict[str, NodeStatus | RaftcoordError]:
        """The status of each node, or the error, by the node's name (its address, if the name is not known).

        ``timeout`` begins after host names were looked up, which takes up to 10 s if a name server does not answer.
        """
        return self._run(lambda: self._client.nodes(timeout=timeout))

    def why(self, txid: TxId | str, *, timeout: float = 2.0) -> Why:
        """Explain a transaction from the histories of all nodes: sentences, and one timeline.

        ``timeout``: of each node's answer. Nodes that do not answer are named in ``unknown``. Raises Unavailable if none
        does.
        """
        return self._run(lambda: self._client.why(txid, timeout=timeout))

    def add_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Add the node ``node_name`` to the cluster. It gets the ledger, and votes when it has caught up.

        It must run, in an empty data directory and with a cluster.yaml that names the members and itself. Returns ``node``,
        ``step``, ``by`` (the leader), ``epoch`` and ``members``. ``why``: for the audit log. The call can be repeated. Raises
        LocalProtocolError if the change is not possible, and Unavailable if it was not done within ``timeout`` seconds.
        """
        return self._run(lambda: self._client.add_node(node_name, why=why, timeout=timeout))

    def remove_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Remove the node ``node_name`` from the cluster. See ``add_node``. Refused if the other voters that run would have no
        majority.
        """
        return self._run(lambda: self._client.remove_node(node_name, why=why, timeout=timeout))

    def replace_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Replace the node ``node_name``, whose data is lost, by the new one that runs under its name.

        The old one must be stopped, and the new one must run in an empty data directory. See ``add_node``; the result also
        has the new ``identity``, and ``enrolled_by``, the node that was asked.
        """
        return self._run(lambda: self._client.replace_node(node_name, why=why, timeout=timeout))

    def lower_horizon(
        self, who: str, *, after_ms: int = 0, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Lower a horizon that is in the future, so that new txids are accepted again in a few minutes.

        Forgotten transactions stay forgotten. ``who``: your name. ``after_ms``: the latest time (Unix, ms) that the clock of
        any client showed while the horizon was wrong, if it was ahead of the nodes. Returns ``was_ms``, ``horizon_ms``,
        ``who`` and ``at_ms``. Raises Unavailable if a node does not run, a clock is wrong, or there is no leader.
        """
        return self._run(lambda: self._client.lower_horizon(who, after_ms=after_ms, why=why, timeout=timeout))

    def raise_version(self, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Let the cluster use the new features of the release that its leader runs. No node can go back after that.

        Returns ``was`` and ``version``, which are equal if it was done before. Raises Unavailable if a member runs an earlier
        release than the leader or does not answer; then nothing is changed. A leader that still runs the earlier release finds
        nothing to do, and returns equal versions too.
        """
        return self._run(lambda: self._client.raise_version(why=why, timeout=timeout))

    def acts(self, *, limit: int = 100, before: TxId | None = None, timeout: float = TIMEOUT_S) -> list[ActRow]:
        """The audit log of operators, newest first: who, what, when and why.

        ``limit``: 1 to 1,000. ``before``: the ``key`` of the last row, for the next page. Raises Unavailable.
        """
        return self._run(lambda: self._client.acts(limit=limit, before=before, timeout=timeout))

    def damages(self, txid: TxId | str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S) -> DamagePage:
        """Damaged branches as one node has applied them, first those that are not acknowledged, newest first.

        ``txid``: only of that transaction. ``limit``: 1 to 500. Raises Unavailable.
        """
        return self._run(lambda: self._client.damages(txid, limit=limit, timeout=timeout))

    def report_damage(self, txid: TxId | str, branch: str, what: str, *, timeout: float = TIMEOUT_S) -> None:
        """Record that ``branch`` was finished outside the protocol. The first record for a branch is kept.

        ``what``: what happened, in 1 to 500 characters. The call can be repeated. Raises Unavailable if no node confirms it
        within ``timeout`` seconds.
        """
        return self._run(lambda: self._client.report_damage(txid, branch, what, timeout=timeout))

    def acknowledge(self, txid: TxId | str, branch: str, who: str, *, timeout: float = TIMEOUT_S) -> DamageRow:
        """Record that ``who`` has corrected the damage of ``branch``. The ledger stops waiting for that branch.

        Returns the recorded damage; ``acknowledged_by`` can be an earlier name. It stays in the list until it is older than
        the horizon. The call can be repeated. Raises LocalProtocolError if there is no such damage, and Unavailable if no
        node confirms it within ``timeout`` seconds.
        """
        return self._run(lambda: self._client.acknowledge(txid, branch, who, timeout=timeout))

    def acknowledge_all(self, who: str, *, upto_ms: int, branch: str | None = None, timeout: float = TIMEOUT_S) -> int:
        """Like ``acknowledge``, for all damage that is not acknowledged. Returns the number of branches.

        ``upto_ms``: only damage that was reported until then (Unix time, ms): the ``at_ms`` of the newest that you have seen.
        ``branch``: only of that name. ``timeout``: for each 500 of them.
        """
        return self._run(lambda: self._client.acknowledge_all(who, upto_ms=upto_ms, branch=branch, timeout=timeout))

    def close_branches(
        self, branches: Mapping[TxId, Sequence[str]], who: str, why: str, *, timeout: float = TIMEOUT_S
    ) -> int:
        """Stop waiting for branches that will never come back, and free their locks. Returns how many were closed.

        ``branches``: at most 500 in all, by txid. ``who`` and ``why``: for the audit log. Outcomes do not change: a branch
        that comes back still gets COMMIT. The call can be repeated. Raises LocalProtocolError, and closes none, if a
        transaction is not decided or a participant is connected, and Unavailable if no node confirms it within ``timeout``
        seconds.
        """
        return self._run(lambda: self._client.close_branches(branches, who, why, timeout=timeout))

    def record_outcome(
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
        return self._run(lambda: self._client.record_outcome(txid, verdict, branches, who, why, timeout=timeout))

    def participants(self, *, timeout: float = TIMEOUT_S) -> list[ParticipantRow]:
        """All participants whose state the node knows, or that are connected to it, by name. Raises Unavailable."""
        return self._run(lambda: self._client.participants(timeout=timeout))

    def replace_participant(
        self, name: str, who: str, *, identity: str | None = None, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Accept another state for a participant whose state is lost.

        ``identity``: of the new state (32 hexadecimal digits). The default is the one that a node has refused under that
        name, so start the participant on its new state first. ``who``: your name. Branches that were prepared in the old
        state are recorded as damage. Returns ``name``, ``identity``, ``before``, ``who`` and ``at_ms``. The call can be
        repeated. Raises LocalProtocolError if the old state is connected or the name is unknown, and Unavailable if no other
        state was refused, or no node confirms the change within ``timeout`` seconds.
        """
        return self._run(
            lambda: self._client.replace_participant(name, who, identity=identity, why=why, timeout=timeout)
        )

    def forget_participant(self, name: str, who: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Forget the state of a participant that does not exist any more. The next one of that name is accepted.

        Raises the same errors as ``replace_participant``.
        """
        return self._run(lambda: self._client.forget_participant(name, who, why=why, timeout=timeout))

    def lock(
        self, name: str, *, timeout: float = TIMEOUT_S, ttl: float = TTL_S, shared: bool = False, wound: bool = False
    ) -> Lock:
        """A lock that one program in the whole cluster holds at a time.

            with client.lock("order:4711", timeout=5, ttl=10) as lock:
                ...

        ``timeout``: seconds (0.001 to 600) to wait; then NotLocked. Programs get the lock in the order in which they asked.
        ``ttl``: seconds (1 to 600) after which others get it if this program dies or stands still. Until then it is renewed
        in the background. ``shared``: hold it together with other programs that ask for a shared lock.

        A program that stood still for longer than ``ttl`` has lost the lock. Then ``lock.lost`` is true, and ``lock.token``,
        ``lock.check()`` and the end of the block raise LockLost. A paused virtual machine may not detect that, so protect
        your data with a fence (``tx.fence``).

        ``wound``: take the lock from a program that began later and also uses ``wound``. It notices that at its next renewal,
        so use a fence.

        Raises Deadlock if threads wait for each other's locks and this one began last.
        """
        return Lock(self._client.lock(name, timeout=timeout, ttl=ttl, shared=shared, wound=wound), self._run)

    def locks(
        self,
        names: Iterable[str],
        *,
        timeout: float = TIMEOUT_S,
        ttl: float = TTL_S,
        shared: bool = False,
        wound: bool = False,
    ) -> Lock:
        """Several locks (1 to 64) at once, all or none, with one token. This cannot cause a deadlock. See ``lock``."""
        return Lock(self._client.locks(names, timeout=timeout, ttl=ttl, shared=shared, wound=wound), self._run)

    def held_locks(self, name: str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S) -> Page[LockRow]:
        """The holders of locks and the waiting programs, earliest first: of all locks, or of ``name``.

        The newest changes can be missing, because one node answers.
        """
        return self._run(lambda: self._client.held_locks(name, limit=limit, timeout=timeout))

    def break_lock(self, name: str, who: str, why: str, *, timeout: float = TIMEOUT_S) -> None:
        """Take a lock away from its holders, who notice it at their next renewal. ``who`` and ``why``: for the audit log.

        Raises LocalProtocolError if no program holds it. After Unavailable, check ``held_locks`` before you repeat the call:
        it would take the lock from the next holder.
        """
        return self._run(lambda: self._client.break_lock(name, who, why, timeout=timeout))

    @property
    def resources(self) -> frozenset[str]:
        """The names that connections may be enlisted by; none: any."""
        return self._client.resources

    @property
    def grace(self) -> float:
        """Seconds after the timeout of a transaction in which its outcome is still asked for."""
        return self._client.grace

    # -- how it is done -------------------------------------------------------------------------------------------

    def _bring(self, wanted: Callable[[RequestExecutor], Coroutine[Any, Any, _T]]) -> _T:
        """The result of a request over the shared connections."""
        self._check_usable()
        return self._carry(wanted)

    def _run(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """The result of a call of the asynchronous client."""
        self._check_usable()
        return self._background.run(call)

    def _carry(self, wanted: Callable[[RequestExecutor], Coroutine[Any, Any, _T]]) -> _T:
        me = threading.get_ident()
        if me in self._busy:
            # A signal handler or a finalizer interrupts a request of this thread, and must not wait for it.
            return self._background.run(lambda: self._client._bring(wanted))
        try:
            self._busy.add(me)
            self._notice()
            return run_now(wanted(self._rules))
        finally:
            self._busy.discard(me)

    def _busily(self, work: Callable[[], _T]) -> _T:
        """Run ``work``, which uses the shared connections, and note that this thread does."""
        me = threading.get_ident()
        if me in self._busy:  # no thread could be started, so this one does its work
            return work()
        try:
            self._busy.add(me)
            return work()
        finally:
            self._busy.discard(me)

    def _notice(self) -> None:
        """Read what the node in use has sent, and from time to time the others: one may report a new leader.

        While requests go to all nodes in turn, all are read each time.
        """
        now = monotonic()
        is_due = now >= self._notice_at or self._nodes.is_dealing
        if is_due:
            self._notice_at = now + _NOTICE_S
        for link in self._links:
            if is_due or link is self._nodes.in_use:
                link.notice()

    def _check_usable(self) -> None:
        if os.getpid() != self._pid:
            raise LocalProtocolError(
                "this client was made before a fork, in another process; make a new one in this process"
            )
        if self._closed:
            raise LocalProtocolError("this client is closed; make a new one")
        if self._background.thread is not None and threading.current_thread() is self._background.thread:
            raise LocalProtocolError("the synchronous client is used from its own thread; use AsyncClient there")

    # -- what was committed ---------------------------------------------------------------------------------------

    def _complete_later(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Report ``branches`` complete with the next request, or soon if there is none."""
        if not self._closed:
            self._completing.add(txid, branches)

    def _listen(self, conn: SharedConnection, seconds: float) -> None:
        self._busily(lambda: conn.listen(seconds))

    def _report(self, done: Ack, seconds: float) -> None:
        with suppress(RaftcoordError):  # the transaction stays open, and the resolver completes it
            self._carry(lambda rules: rules.ask(operations.COMPLETE, (done.txid, done.branches), seconds))
