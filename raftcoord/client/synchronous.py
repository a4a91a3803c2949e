"""Client: the methods of AsyncClient without ``await``, for any number of threads.

Transactions (submit, decide, status, resolve, complete, and the requests of a transaction block) run in the calling
thread, over blocking connections (transport/thread_requests.py). Locks, batches and the methods for operators go to an
AsyncClient in a background thread, which starts with the first of them. After a fork the child must create
a new client.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from pathlib import Path
from time import sleep
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.api import operations
from raftcoord.api.watches import OutcomesMissed, WatchedOutcome, WatchPosition
from raftcoord.client.admin import Admin
from raftcoord.client.asynchronous import RELEASED_POLL_S, WATCH_S, AsyncClient, not_an_address
from raftcoord.client.batch import CONCURRENCY, Submissions, Transactions
from raftcoord.client.locks import TTL_S, Lock, flow_of_thread
from raftcoord.client.transport.background import BackgroundLoop
from raftcoord.client.transport.cluster_requests import Request
from raftcoord.client.transport.deadlines import ATTEMPTS, GRACE_S, TIMEOUT_S
from raftcoord.client.transport.leader import LEADER
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.transport.thread_requests import ThreadRequests
from raftcoord.client.txn.context import warn_inside
from raftcoord.client.txn.locks import TransactionLocks
from raftcoord.client.txn.services import ClientServices, deciding
from raftcoord.errors import AbortCause
from raftcoord.telemetry.events import Observers
from raftcoord.types import Answer, NoOutcome, Outcome, Payload, TxId, Verdict

if TYPE_CHECKING:
    from raftcoord.client.txn.retry import Work
    from raftcoord.client.txn.snapshots import Snapshot
    from raftcoord.client.txn.transaction import Transaction
    from raftcoord.config import Config

_T = TypeVar("_T")


class Client(Admin):
    """A client of one cluster, for any number of threads. It has the methods of AsyncClient, without ``await``.

        with Client.from_config("cluster.yaml") as client:
            outcome = client.submit({"stock": {"name": "tea", "amount": 1}})

    Create it with ``from_config``, ``from_addresses`` or ``local``, after any fork. ``with`` closes it; otherwise call
    ``client.close()``. If Ctrl-C interrupts ``submit`` or ``decide``, the transaction may have been decided: give it a
    txid, and ``resolve`` that.
    """

    def __init__(self, asynchronous: AsyncClient) -> None:
        """Wrap an unused AsyncClient. Most programs call ``from_config`` or ``from_addresses`` instead."""
        if not isinstance(asynchronous, AsyncClient):
            raise not_an_address("Client")
        self._client = asynchronous
        self._settings = asynchronous._settings
        self._side_channel = asynchronous._side_channel
        self._locking = asynchronous._locking
        self._background = BackgroundLoop(asynchronous.close)
        self._requests = ThreadRequests(self._settings, self._background, asynchronous._requests)
        self._closing = threading.Lock()
        self._events = Observers(monotonic)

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
        return cls(
            AsyncClient.from_config(
                config,
                name=name,
                grace=grace,
                prefer=prefer,
                credentials=credentials,
                resources=resources,
                home=home,
                worker=worker,
                undo_after=undo_after,
                key_ttl=key_ttl,
            )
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
        resources: Mapping[str, str] = MappingProxyType({}),
        home: str | None = None,
        worker: bool = False,
        undo_after: float = limits.UNDO_AFTER_S_DEFAULT,
        key_ttl: float = limits.REQUEST_KEY_S_DEFAULT,
    ) -> Self:
        """Create a client from the nodes' client addresses, each written as ``host:port``. Raises ConfigError.

        The other arguments are those of ``from_config``.
        """
        return cls(
            AsyncClient.from_addresses(
                addresses,
                name=name,
                grace=grace,
                prefer=prefer,
                credentials=credentials,
                resources=resources,
                home=home,
                worker=worker,
                undo_after=undo_after,
                key_ttl=key_ttl,
            )
        )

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
        """Create a client for a local single-node cluster in ``directory``. No cluster.yaml is needed.

            client = Client.local("raftcoord-data", resources={"orders": "postgresql://shop@127.0.0.1/orders"})

        The first program that calls it starts the node and the resolver in the background; later ones connect to them.
        Both keep running when the program ends: ``raftcoord down -c DIRECTORY`` stops them. Until it is closed, the
        client restarts either of them if it dies. Decisions are stored only on this disk.

        ``resources``: the URLs of your databases, by the names for ``enlist``. Raises ConfigError if the directory
        already has another database under one of the names. A new password is accepted.

        It creates its tables in the databases. If the database user lacks the privileges, the ConfigError contains the
        SQL to run. The other arguments are those of ``from_config``.
        """
        return cls(
            AsyncClient.local(
                directory, resources, name=name, home=home, worker=worker, undo_after=undo_after, key_ttl=key_ttl
            )
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Open calls in other threads end as InDoubt or Unavailable."""
        if self._requests.is_forked() or not self._closing.acquire(blocking=False):
            return
        self._settings.close_home()  # first, because tasks may use this client
        self._requests.stop()
        until = monotonic() + limits.RELEASE_WAIT_MS / 1000
        while self._side_channel.is_busy and monotonic() < until:
            sleep(RELEASED_POLL_S)
        self._settings.stop_supervisor()
        self._side_channel.close()
        self._requests.close()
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

        ``timeout``: seconds (0.001 to 600) until an undecided transaction is aborted. ``wait``: "decided", or
        "completed" to return after every participant has carried out the outcome, or when ``timeout`` has passed.

        ``txid``: pass your own id to be able to submit the same transaction again, for example after a crash. It runs
        once, and each call returns the recorded outcome. Other payloads under that txid raise LocalProtocolError. An
        aborted transaction needs a new txid.

        ``locks``: names of up to 64 locks that the transaction holds until every participant has carried out the
        outcome. If one is not free in time, or this thread holds it, the transaction is aborted, and ``Outcome.reason``
        names the holder. In payloads ``{"$lock": "token"}`` is replaced by their fencing token.

        Raises InDoubt if the outcome is not known within the client's ``grace`` after ``timeout``, and Unavailable or
        Overloaded if nothing was attempted.
        """
        warn_inside(self, "submit")
        wanted = self._locks_of_transaction(locks)
        if wanted is None:
            return self._request(lambda executor: executor.submit(payloads, timeout, txid, wait, self.grace))
        with wanted.submitted() as held:
            return self._request(
                lambda executor: executor.submit(payloads, timeout, txid, wait, self.grace, locks=held)
            )

    def _locks_of_transaction(self, names: Iterable[str]) -> TransactionLocks | None:
        return self._locking.of_transaction(names, flow_of_thread())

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

        If a step votes no or does not respond, the earlier steps undo their work. ``{"$result": "trips.number"}`` is
        replaced by the ``number`` that the step of ``trips`` returned.

        ``timeout``: seconds for all steps together. ``wait``: "completed" also waits for any compensations.
        """
        warn_inside(self, "saga")
        return self._request(lambda executor: executor.submit(steps, timeout, txid, wait, self.grace, operations.SAGA))

    def submit_many(
        self,
        transactions: Transactions,
        *,
        concurrency: int = CONCURRENCY,
        timeout: float = TIMEOUT_S,
        wait: str = "decided",
    ) -> Iterator[Outcome | NoOutcome]:
        """Submit many transactions, ``concurrency`` (1 to 1000) at a time. Yields what ``submit`` returns or
        raises, in order.

            for result in client.submit_many({"stock": {"name": name, "amount": 1}} for name in names):
                print(bool(result))

        Each item is ``payloads``, ``(txid, payloads)`` or ``(txid, payloads, locks)``. A list of steps is a saga. With
        your own txids you can submit the same batch again after a crash.

        The iterable is consumed lazily. If you stop before the end, up to ``concurrency`` transactions
        may be decided without a result.
        """
        warn_inside(self, "submit_many")
        self._requests.check_usable()
        submissions = Submissions(self._client, self._locking, concurrency, timeout, wait)
        return submissions.results_from(self._background, transactions, flow_of_thread())

    def status(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """The state of a transaction: COMMITTED, ABORTED, UNDECIDED, or FORGOTTEN (older than the horizon).

        Changes nothing. Raises Unavailable if no node answers within ``timeout`` seconds.
        """
        return self._request(lambda executor: executor.status(txid, timeout))

    def outcome(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Answer:
        """Wait until a transaction is decided, by any program. Changes nothing.

        Returns UNDECIDED after ``timeout`` seconds (0.001 to 600). Raises Unavailable if no node answers.
        """
        return self._request(lambda executor: executor.outcome(txid, timeout))

    def watch(self, prefix: str = "", *, after: int | None = None) -> Iterator[WatchedOutcome | OutcomesMissed]:
        """Yield every outcome as it is recorded, of all transactions or of those whose txid begins with ``prefix``.

            for seen in client.watch():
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
                page = self.ask(operations.WATCH, watched.after, prefix, timeout=WATCH_S)
            yield from watched.take(page)

    def resolve(self, txid: TxId | str, *, branch: str | None = None, timeout: float = TIMEOUT_S) -> Answer:
        """The final outcome of a transaction. If it is undecided, this call aborts it.

        Returns COMMITTED or ABORTED, or FORGOTTEN if the transaction is finished and older than the horizon. With
        ``branch``, returns the outcome for that prepared branch: ABORTED if the COMMIT omits it or has been forgotten,
        and FORGOTTEN if damage was recorded for it. Raises InDoubt if no node confirms the outcome within ``timeout``
        seconds, and Unavailable if no node could be asked.
        """
        return self._request(lambda executor: executor.resolve(txid, branch, timeout))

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
        """Propose the outcome of a transaction that the caller coordinates. The first proposal wins.

        Returns the recorded outcome, which can differ from ``verdict``. ``branches``: those that must carry it out;
        report them with ``complete``. ``reason``, ``cause``, ``branch`` and ``code`` explain an abort, as in Outcome.
        The call can be repeated with the same txid, even after InDoubt.

        Raises Unavailable or Overloaded if nothing was attempted within ``timeout`` seconds, and InDoubt if no node
        confirms the outcome within the client's ``grace`` after that. Raises LocalProtocolError if a COMMIT with other
        branches is recorded, or the txid is older than the horizon.

        If you override this method, transaction blocks call it for their decisions.
        """
        return self._request(
            lambda executor: executor.decide(txid, verdict, branches, reason, timeout, self.grace, cause, branch, code)
        )

    def complete(self, txid: TxId | str, branches: Iterable[str] | None = None, *, timeout: float = TIMEOUT_S) -> None:
        """Report that ``branches`` (None: all) have carried out the outcome, so that it can be forgotten later.

        The call is idempotent. Raises Unavailable if no node confirms it within ``timeout`` seconds.
        """
        return self._request(lambda executor: executor.ask(operations.COMPLETE, (txid, branches), timeout))

    def transaction(
        self, *, timeout: float = TIMEOUT_S, locks: Iterable[str] = (), wait: str = "decided"
    ) -> Transaction:
        """A transaction over your database connections, and participants that you call.

            with client.transaction(timeout=10) as tx:
                orders = tx.enlist(connection, "orders")
                parcel = tx.call("warehouse", {"item": "tea"})
                orders.execute("INSERT INTO orders (parcel) VALUES (%s)", [parcel["id"]])

        ``timeout``: seconds (0.001 to 600) from here until the transaction is aborted if it is not decided.

        ``locks``: names of up to 64 locks that the transaction holds until all databases have carried out the outcome.
        If one is not free in time, the block raises NotLocked or Deadlock before it begins.

        ``wait``: "decided", or "completed" to end the block after every called participant has carried out the outcome,
        or when ``timeout`` has passed.
        """
        warn_inside(self, "transaction")
        from raftcoord.client.txn.transaction import Transaction

        return Transaction(self, timeout, locks=self._locks_of_transaction(locks), wait=wait)

    def snapshot(self, *, timeout: float = TIMEOUT_S, **connections: Any) -> Snapshot:
        """Read several databases at one moment: each transaction is visible in all of them or in none.

            with client.snapshot(billing=pg, orders=my):
                ...

        ``connections``: keyword arguments named after their resources. They are read-only inside the block.
        ``timeout``: seconds (0.001 to 600) until the block begins. Raises Unavailable if the databases did not agree in
        that time, or at the end of the block if a table was truncated or replaced during it: then read
        everything again.
        """
        from raftcoord.client.txn.snapshots import Snapshot

        return Snapshot(self, connections, timeout, self._requests.nodes.lost_until_ms)

    def run(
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

            def buy(tx):
                billing = tx.borrow(pool.connection(), "billing")
                billing.execute("UPDATE accounts SET amount = amount - 10")

            client.run(buy, timeout=10)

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
        from raftcoord.client.txn import retry
        from raftcoord.client.txn.request import Request

        request = Request(self._services(), key, scope, fingerprint, function=work)
        return retry.run(self, work, attempts, timeout, wait, request)

    def cluster_id(self, *, timeout: float = TIMEOUT_S) -> str:
        """The cluster's id: 16 hexadecimal digits. Raises Unavailable if no node answers within ``timeout`` seconds."""
        return self._request(lambda executor: executor.cluster_id(timeout))

    @property
    def events(self) -> Observers:
        """The observers of this client's transactions.

        An observer is called in the thread that uses the transaction.
        """
        return self._events

    def admit(self, txid: TxId, timeout: float) -> str:
        """The cluster's id.

        Raises Unavailable, FutureTxid or ForgottenTxid if no transaction can begin under ``txid``.
        """
        return self._request(lambda executor: executor.admit(txid, timeout))

    def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """Ask the nodes for a short pause of commits over two or more of ``branches``; without branches it ends."""
        return self._request(lambda executor: executor.pause_commits(reader, branches))

    def lock(
        self, name: str, *, timeout: float = TIMEOUT_S, ttl: float = TTL_S, shared: bool = False, wound: bool = False
    ) -> Lock:
        """A lock that one program in the whole cluster holds at a time.

            with client.lock("order:4711", timeout=5, ttl=10) as lock:
                ...

        ``timeout``: seconds (0.001 to 600) to wait before NotLocked is raised. Programs get the lock in the order in
        which they asked. ``ttl``: seconds (1 to 600) after which others get it if this program dies or stalls. Until
        then it is renewed in the background. ``shared``: hold it together with other programs that ask for a shared
        lock.

        A program that stalls for longer than ``ttl`` loses the lock. Then ``lock.lost`` is true, and
        ``lock.token``, ``lock.check()`` and the end of the block raise LockLost. A paused virtual machine may not
        detect that, so protect your data with a fence (``tx.fence``).

        ``wound``: take the lock from a program that began later and also uses ``wound``. That holder detects the loss
        only at its next renewal, so use a fence.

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

    @property
    def resources(self) -> frozenset[str]:
        """The names under which connections can be enlisted. If it is empty, any name is allowed."""
        return self._client.resources

    @property
    def grace(self) -> float:
        """How many seconds after a transaction's timeout the client keeps trying to get the outcome."""
        return self._client.grace

    @property
    def _admin(self) -> AsyncClient:
        return self._client

    def _request(self, request: Request[_T]) -> _T:
        return run_now(self._requests.send(request))

    def _run(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        self._requests.check_usable()
        return self._background.run(call)

    def _services(self) -> ClientServices:
        requests = self._requests
        decide = deciding(self, _DECIDE, requests)
        return ClientServices(
            self._settings, requests, decide, self._side_channel, self._events, requests.complete_later
        )


_DECIDE: Final = Client.decide
