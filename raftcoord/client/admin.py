"""The methods of both clients for operators: listings, membership changes and repairs."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, TypeVar

from raftcoord.api import fields, lookups, operations
from raftcoord.api.answers import ActRow, DamagePage, DamageRow, NodeStatus, Page, ParticipantRow, Row
from raftcoord.api.explain import Why, explained
from raftcoord.api.explain_steps import with_steps
from raftcoord.api.leader import leader_among
from raftcoord.api.locks import LockRow
from raftcoord.api.operations import A, Operation, R
from raftcoord.api.problems import problems_of
from raftcoord.api.tracing import Trace
from raftcoord.client.transport.cluster_requests import Request
from raftcoord.client.transport.deadlines import TIMEOUT_S
from raftcoord.client.transport.link import Link
from raftcoord.client.transport.loop_requests import LoopRequests
from raftcoord.client.transport.requests import as_answer
from raftcoord.errors import LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.rpc.dial import briefly
from raftcoord.types import Answer, State, TxId, Verdict

_T = TypeVar("_T")


class AsyncAdmin:
    """The base class of AsyncClient."""

    _requests: LoopRequests

    async def ask(self, operation: Operation[R, A], *args: Any, timeout: float = TIMEOUT_S) -> A:
        """Ask for any operation of the table (api/operations.py), with its arguments except the timeout.

        Raises LocalProtocolError for invalid arguments, and Unavailable, Overloaded or InDoubt.
        """
        return await self._requests.executor().ask(operation, args, timeout)

    async def ask_each(
        self, operation: Operation[R, A], *args: Any, timeout: float = 2.0
    ) -> dict[str, A | RaftcoordError]:
        """Ask every node for an operation. Returns each answer, or the error, by the node's name."""
        seconds = fields.seconds(timeout)
        loop = self._requests.bind()
        await asyncio.gather(*(link.destination.look_up() for link in self._requests.nodes.links if link.conn is None))
        deadline = loop.time() + seconds

        async def ask(link: Link) -> A | RaftcoordError:
            try:
                return await self._requests.executor().ask_at(link, deadline, operation, *args)
            except RaftcoordError as error:
                return error

        found = await asyncio.gather(*map(ask, self._requests.nodes.links))
        return {link.node or str(link): each for link, each in zip(self._requests.nodes.links, found, strict=True)}

    async def transactions(
        self,
        state: State | str | None = None,
        *,
        limit: int = 100,
        before: TxId | str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> list[Row]:
        """Recorded decisions as one node has stored them, newest first. The latest changes can be missing.

        ``state``: "committed", "aborted", "open" (a branch has not acknowledged), or None for all. ``limit``: 1 to
        1000. ``before``: only txids below this one, for the next page. ``timeout``: seconds to wait for each response.
        Raises Unavailable.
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
        loop = self._requests.bind()
        deadline = loop.time() + seconds
        if self._requests.nodes.named(node_name) is None:
            await self.nodes(timeout=seconds)  # names are learned from hellos
        link = self._requests.nodes.named(node_name)
        if link is None:
            names = ", ".join(sorted(link.node or str(link) for link in self._requests.nodes.links))
            raise LocalProtocolError(f"no node that answers is called {node_name!r}; the nodes are {names}")
        return await self._requests.executor().ask_at(link, deadline, operations.NODE)

    async def nodes(self, *, timeout: float = 2.0) -> dict[str, NodeStatus | RaftcoordError]:
        """The status of each node, or the error, by the node's name (its address, if the name is not known).

        ``timeout`` begins after host names were looked up, which takes up to 10 s if a name server does not answer.
        """
        return await self.ask_each(operations.NODE, timeout=timeout)

    async def why(self, txid: TxId | str, *, timeout: float = 2.0) -> Why:
        """Explain a transaction from the histories of all nodes: sentences, and one timeline.

        ``timeout``: seconds to wait for each node. Nodes that do not answer are named in ``unknown``. Raises
        Unavailable if none does.
        """
        checked = fields.txid(txid)
        looking = asyncio.ensure_future(self._look_up(str(checked), timeout))
        try:
            return with_steps(await self._why_of_nodes(checked, timeout), await looking)
        finally:
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)

    async def _look_up(self, text: str, timeout: float = 2.0) -> lookups.HomeRows:
        return lookups.merged((await self.ask_each(operations.LOOK_UP, text, timeout=timeout)).values())

    async def _why_of_nodes(self, checked: TxId, timeout: float) -> Why:
        replies = await self.ask_each(operations.TRACE, checked, timeout=timeout)
        traces = [each for each in replies.values() if isinstance(each, Trace)]
        if not traces:
            each = "; ".join(f"{name}: {briefly(str(error))}" for name, error in replies.items())
            raise Unavailable(f"no node answers ({each}). `raftcoord status` shows which nodes are down: start them")
        is_finished = any(
            trace.row and trace.row["state"] is not State.UNDECIDED and not trace.row["outstanding"] for trace in traces
        )
        problems = [] if is_finished else problems_of(await self.nodes(timeout=timeout))
        answer: Answer | RaftcoordError | None = None
        if not any(trace.row and trace.row["state"] is not State.UNDECIDED for trace in traces):
            try:
                answer = await self._requests.executor().status(checked, timeout)
            except RaftcoordError as error:
                answer = error
            if isinstance(answer, Answer) and answer.final:  # it was decided a moment ago
                replies = await self.ask_each(operations.TRACE, checked, timeout=timeout)
        return explained(checked, replies, answer, problems)

    async def add_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Add the node ``node_name`` to the cluster. It gets the ledger, and votes when it has caught up.

        It must run, in an empty data directory and with a cluster.yaml that names the members and itself. Returns
        ``node``, ``step``, ``by`` (the leader), ``epoch`` and ``members``. ``why``: for the audit log. The call is
        idempotent. Raises LocalProtocolError if the change is not possible, and Unavailable if it was not done within
        ``timeout`` seconds.
        """
        return await self._change_members("add", node_name, why, timeout)

    async def remove_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Remove the node ``node_name`` from the cluster. See ``add_node``. Refused if the other voters that run would
        have no majority.
        """
        return await self._change_members("remove", node_name, why, timeout)

    async def replace_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Replace the node ``node_name``, whose data is lost, by the new one that runs under its name.

        The old one must be stopped, and the new one must run in an empty data directory. See ``add_node``; the result
        also has the new ``identity``, and ``enrolled_by``, the node that was asked.
        """
        done = await self._change_members("replace", node_name, why, timeout)
        identity = next((each.get("identity", "") for each in done["members"] if each["name"] == node_name), "")
        return {**done, "identity": identity, "enrolled_by": done["by"]}

    async def lower_horizon(
        self, who: str, *, after_ms: int = 0, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Lower a horizon that is in the future, so that new txids are accepted again in a few minutes.

        Forgotten transactions stay forgotten. ``who``: your name. ``after_ms``: the latest time (Unix, ms) that the
        clock of any client showed while the horizon was wrong, if it was ahead of the nodes. Returns ``was_ms``,
        ``horizon_ms``, ``who`` and ``at_ms``. Raises Unavailable if a node does not run, a clock is wrong, or there
        is no leader.
        """
        return await self._ask_leader(operations.LOWER_HORIZON, who, after_ms, why, timeout=timeout)

    async def raise_version(self, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Let the cluster use the new features of the release that its leader runs. No node can go back after that.

        Returns ``was`` and ``version``, which are equal if it was done before. Raises Unavailable if a member runs an
        earlier release than the leader or does not answer; then nothing is changed. A leader that still runs the
        earlier release finds nothing to do, and returns equal versions too.
        """
        return await self._ask_leader(operations.RAISE_VERSION, why, timeout=timeout)

    async def acts(self, *, limit: int = 100, before: TxId | None = None, timeout: float = TIMEOUT_S) -> list[ActRow]:
        """The audit log of operators, newest first: who, what, when and why.

        ``limit``: 1 to 1,000. ``before``: the ``key`` of the last row, for the next page. Raises Unavailable.
        """
        return (await self.ask(operations.ACTS, limit, before, timeout=timeout)).rows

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

        ``identity``: of the new state (32 hexadecimal digits). The default is the one that a node has refused under
        that name, so start the participant on its new state first. ``who``: your name. Branches that were prepared in
        the old state are recorded as damage. Returns ``name``, ``identity``, ``before``, ``who`` and ``at_ms``. The
        call is idempotent. Raises LocalProtocolError if the old state is connected or the name is unknown, and
        Unavailable if no other state was refused, or no node confirms the change within ``timeout`` seconds.
        """
        return await self.ask(operations.REPLACE_PARTICIPANT, name, identity, who, why, timeout=timeout)

    async def forget_participant(
        self, name: str, who: str, *, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Forget the state of a participant that does not exist any more. The next one of that name is accepted.

        Raises the same errors as ``replace_participant``.
        """
        return await self.ask(operations.FORGET_PARTICIPANT, name, who, why, timeout=timeout)

    async def damages(
        self, txid: TxId | str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S
    ) -> DamagePage:
        """Damaged branches as one node has applied them, first those that are not acknowledged, newest first.

        ``txid``: only of that transaction. ``limit``: 1 to 500. Raises Unavailable.
        """
        return await self.ask(operations.DAMAGES, limit, txid, timeout=timeout)

    async def report_damage(self, txid: TxId | str, branch: str, what: str, *, timeout: float = TIMEOUT_S) -> None:
        """Record that ``branch`` was finished outside the protocol. The first record for a branch is kept.

        ``what``: what happened, in 1 to 500 characters. The call is idempotent. Raises Unavailable if no node
        confirms it within ``timeout`` seconds.
        """
        await self.ask(operations.REPORT_DAMAGE, txid, branch, what, timeout=timeout)

    async def acknowledge(self, txid: TxId | str, branch: str, who: str, *, timeout: float = TIMEOUT_S) -> DamageRow:
        """Record that ``who`` has corrected the damage of ``branch``. The ledger stops waiting for that branch.

        Returns the recorded damage; ``acknowledged_by`` can be an earlier name. It stays in the list until it is older
        than the horizon. The call is idempotent. Raises LocalProtocolError if there is no such damage, and
        Unavailable if no node confirms it within ``timeout`` seconds.
        """
        return await self.ask(operations.ACKNOWLEDGE, txid, branch, who, timeout=timeout)

    async def acknowledge_all(
        self, who: str, *, upto_ms: int, branch: str | None = None, timeout: float = TIMEOUT_S
    ) -> int:
        """Like ``acknowledge``, for all damage that is not acknowledged. Returns the number of branches.

        ``upto_ms``: only damage that was reported until then (Unix time, ms): the ``at_ms`` of the newest that you have
        seen. ``branch``: only of that name. ``timeout``: for each 500 of them.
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

        ``branches``: at most 500 in all, by txid. ``who`` and ``why``: for the audit log. Outcomes do not change: a
        branch that comes back still gets COMMIT. The call is idempotent. Raises LocalProtocolError, and closes none,
        if a transaction is not decided or a participant is connected, and Unavailable if no node confirms it within
        ``timeout`` seconds.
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

        ``branches``: those that are still prepared and must carry out the outcome. ``who`` and ``why``: for the audit
        log. Returns the recorded outcome; the first one counts. The call is idempotent. Raises LocalProtocolError if
        no decision of that time was lost, and InDoubt or Unavailable if no node confirms it within ``timeout`` seconds.
        """
        checked = fields.txid(txid)
        status = await self.ask(operations.RECORD_OUTCOME, checked, verdict, branches, who, why, timeout=timeout)
        return as_answer(checked, status)

    async def held_locks(
        self, name: str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S
    ) -> Page[LockRow]:
        """The holders of locks and the waiting programs, earliest first: of all locks, or of ``name``.

        The list comes from one node, so it may be slightly out of date.
        """
        return await self.ask(operations.LOCKS, limit, name, timeout=timeout)

    async def break_lock(self, name: str, who: str, why: str, *, timeout: float = TIMEOUT_S) -> None:
        """Take a lock away from its holders, who notice it at their next renewal. ``who`` and ``why``: for
        the audit log.

        Raises LocalProtocolError if no program holds it. After Unavailable, check ``held_locks`` before you repeat the
        call: it would take the lock from the next holder.
        """
        await self.ask(operations.BREAK_LOCK, name, who, why, timeout=timeout)

    async def _change_members(self, step: str, node_name: str, why: str, timeout: float) -> dict[str, Any]:
        return await self.ask(operations.CHANGE_MEMBERS, step, node_name, why, timeout=timeout)

    async def _ask_leader(self, operation: Operation[R, A], *values: Any, timeout: float) -> A:
        args = operation.given(*values)
        deadline = asyncio.get_running_loop().time() + fields.seconds(timeout)
        leader = leader_among(await self.nodes(timeout=min(timeout, 2.0)))
        link = None if leader is None else self._requests.nodes.named(leader.name)
        if link is None:
            raise Unavailable("there is no leader, so nothing was changed; start the nodes that do not run")
        return await self._requests.executor().ask_at(link, deadline, operation, *args)


class Admin(ABC):
    """The base class of Client. Its methods call those of an AsyncAdmin in a background thread."""

    @property
    @abstractmethod
    def _admin(self) -> AsyncAdmin: ...

    @abstractmethod
    def _request(self, request: Request[_T]) -> _T:
        """Run a request in the calling thread."""

    @abstractmethod
    def _run(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """Run a call of the asynchronous client in the background thread, and wait for its result."""

    def ask(self, operation: Operation[R, A], *args: Any, timeout: float = TIMEOUT_S) -> A:
        """Ask for any operation of the table (api/operations.py), with its arguments except the timeout.

        Raises LocalProtocolError for invalid arguments, and Unavailable, Overloaded or InDoubt.
        """
        return self._request(lambda executor: executor.ask(operation, args, timeout))

    def ask_each(self, operation: Operation[R, A], *args: Any, timeout: float = 2.0) -> dict[str, A | RaftcoordError]:
        """Ask every node for an operation. Returns each answer, or the error, by the node's name."""
        return self._run(lambda: self._admin.ask_each(operation, *args, timeout=timeout))

    def transactions(
        self,
        state: State | str | None = None,
        *,
        limit: int = 100,
        before: TxId | str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> list[Row]:
        """Recorded decisions as one node has stored them, newest first. The latest changes can be missing.

        ``state``: "committed", "aborted", "open" (a branch has not acknowledged), or None for all. ``limit``: 1 to
        1000. ``before``: only txids below this one, for the next page. ``timeout``: seconds to wait for each response.
        Raises Unavailable.
        """
        return self._run(lambda: self._admin.transactions(state, limit=limit, before=before, timeout=timeout))

    def show(self, txid: TxId | str, *, timeout: float = TIMEOUT_S) -> Row | None:
        """The recorded decision with its branches, or None if the node has none. Raises Unavailable."""
        return self._run(lambda: self._admin.show(txid, timeout=timeout))

    def node_info(self, node_name: str | None = None, *, timeout: float = TIMEOUT_S) -> NodeStatus:
        """The status of the named node, or of any. Raises Unavailable, and LocalProtocolError for an unknown name."""
        return self._run(lambda: self._admin.node_info(node_name, timeout=timeout))

    def nodes(self, *, timeout: float = 2.0) -> dict[str, NodeStatus | RaftcoordError]:
        """The status of each node, or the error, by the node's name (its address, if the name is not known).

        ``timeout`` begins after host names were looked up, which takes up to 10 s if a name server does not answer.
        """
        return self._run(lambda: self._admin.nodes(timeout=timeout))

    def why(self, txid: TxId | str, *, timeout: float = 2.0) -> Why:
        """Explain a transaction from the histories of all nodes: sentences, and one timeline.

        ``timeout``: seconds to wait for each node. Nodes that do not answer are named in ``unknown``. Raises
        Unavailable if none does.
        """
        return self._run(lambda: self._admin.why(txid, timeout=timeout))

    def add_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Add the node ``node_name`` to the cluster. It gets the ledger, and votes when it has caught up.

        It must run, in an empty data directory and with a cluster.yaml that names the members and itself. Returns
        ``node``, ``step``, ``by`` (the leader), ``epoch`` and ``members``. ``why``: for the audit log. The call is
        idempotent. Raises LocalProtocolError if the change is not possible, and Unavailable if it was not done within
        ``timeout`` seconds.
        """
        return self._run(lambda: self._admin.add_node(node_name, why=why, timeout=timeout))

    def remove_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Remove the node ``node_name`` from the cluster. See ``add_node``. Refused if the other voters that run would
        have no majority.
        """
        return self._run(lambda: self._admin.remove_node(node_name, why=why, timeout=timeout))

    def replace_node(self, node_name: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Replace the node ``node_name``, whose data is lost, by the new one that runs under its name.

        The old one must be stopped, and the new one must run in an empty data directory. See ``add_node``; the result
        also has the new ``identity``, and ``enrolled_by``, the node that was asked.
        """
        return self._run(lambda: self._admin.replace_node(node_name, why=why, timeout=timeout))

    def lower_horizon(
        self, who: str, *, after_ms: int = 0, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Lower a horizon that is in the future, so that new txids are accepted again in a few minutes.

        Forgotten transactions stay forgotten. ``who``: your name. ``after_ms``: the latest time (Unix, ms) that the
        clock of any client showed while the horizon was wrong, if it was ahead of the nodes. Returns ``was_ms``,
        ``horizon_ms``, ``who`` and ``at_ms``. Raises Unavailable if a node does not run, a clock is wrong, or there
        is no leader.
        """
        return self._run(lambda: self._admin.lower_horizon(who, after_ms=after_ms, why=why, timeout=timeout))

    def raise_version(self, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Let the cluster use the new features of the release that its leader runs. No node can go back after that.

        Returns ``was`` and ``version``, which are equal if it was done before. Raises Unavailable if a member runs an
        earlier release than the leader or does not answer; then nothing is changed. A leader that still runs the
        earlier release finds nothing to do, and returns equal versions too.
        """
        return self._run(lambda: self._admin.raise_version(why=why, timeout=timeout))

    def acts(self, *, limit: int = 100, before: TxId | None = None, timeout: float = TIMEOUT_S) -> list[ActRow]:
        """The audit log of operators, newest first: who, what, when and why.

        ``limit``: 1 to 1,000. ``before``: the ``key`` of the last row, for the next page. Raises Unavailable.
        """
        return self._run(lambda: self._admin.acts(limit=limit, before=before, timeout=timeout))

    def participants(self, *, timeout: float = TIMEOUT_S) -> list[ParticipantRow]:
        """All participants whose state the node knows, or that are connected to it, by name. Raises Unavailable."""
        return self._run(lambda: self._admin.participants(timeout=timeout))

    def replace_participant(
        self, name: str, who: str, *, identity: str | None = None, why: str = "", timeout: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Accept another state for a participant whose state is lost.

        ``identity``: of the new state (32 hexadecimal digits). The default is the one that a node has refused under
        that name, so start the participant on its new state first. ``who``: your name. Branches that were prepared in
        the old state are recorded as damage. Returns ``name``, ``identity``, ``before``, ``who`` and ``at_ms``. The
        call is idempotent. Raises LocalProtocolError if the old state is connected or the name is unknown, and
        Unavailable if no other state was refused, or no node confirms the change within ``timeout`` seconds.
        """
        return self._run(
            lambda: self._admin.replace_participant(name, who, identity=identity, why=why, timeout=timeout)
        )

    def forget_participant(self, name: str, who: str, *, why: str = "", timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """Forget the state of a participant that does not exist any more. The next one of that name is accepted.

        Raises the same errors as ``replace_participant``.
        """
        return self._run(lambda: self._admin.forget_participant(name, who, why=why, timeout=timeout))

    def damages(self, txid: TxId | str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S) -> DamagePage:
        """Damaged branches as one node has applied them, first those that are not acknowledged, newest first.

        ``txid``: only of that transaction. ``limit``: 1 to 500. Raises Unavailable.
        """
        return self._run(lambda: self._admin.damages(txid, limit=limit, timeout=timeout))

    def report_damage(self, txid: TxId | str, branch: str, what: str, *, timeout: float = TIMEOUT_S) -> None:
        """Record that ``branch`` was finished outside the protocol. The first record for a branch is kept.

        ``what``: what happened, in 1 to 500 characters. The call is idempotent. Raises Unavailable if no node
        confirms it within ``timeout`` seconds.
        """
        return self._run(lambda: self._admin.report_damage(txid, branch, what, timeout=timeout))

    def acknowledge(self, txid: TxId | str, branch: str, who: str, *, timeout: float = TIMEOUT_S) -> DamageRow:
        """Record that ``who`` has corrected the damage of ``branch``. The ledger stops waiting for that branch.

        Returns the recorded damage; ``acknowledged_by`` can be an earlier name. It stays in the list until it is older
        than the horizon. The call is idempotent. Raises LocalProtocolError if there is no such damage, and
        Unavailable if no node confirms it within ``timeout`` seconds.
        """
        return self._run(lambda: self._admin.acknowledge(txid, branch, who, timeout=timeout))

    def acknowledge_all(self, who: str, *, upto_ms: int, branch: str | None = None, timeout: float = TIMEOUT_S) -> int:
        """Like ``acknowledge``, for all damage that is not acknowledged. Returns the number of branches.

        ``upto_ms``: only damage that was reported until then (Unix time, ms): the ``at_ms`` of the newest that you have
        seen. ``branch``: only of that name. ``timeout``: for each 500 of them.
        """
        return self._run(lambda: self._admin.acknowledge_all(who, upto_ms=upto_ms, branch=branch, timeout=timeout))

    def close_branches(
        self, branches: Mapping[TxId, Sequence[str]], who: str, why: str, *, timeout: float = TIMEOUT_S
    ) -> int:
        """Stop waiting for branches that will never come back, and free their locks. Returns how many were closed.

        ``branches``: at most 500 in all, by txid. ``who`` and ``why``: for the audit log. Outcomes do not change: a
        branch that comes back still gets COMMIT. The call is idempotent. Raises LocalProtocolError, and closes none,
        if a transaction is not decided or a participant is connected, and Unavailable if no node confirms it within
        ``timeout`` seconds.
        """
        return self._run(lambda: self._admin.close_branches(branches, who, why, timeout=timeout))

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

        ``branches``: those that are still prepared and must carry out the outcome. ``who`` and ``why``: for the audit
        log. Returns the recorded outcome; the first one counts. The call is idempotent. Raises LocalProtocolError if
        no decision of that time was lost, and InDoubt or Unavailable if no node confirms it within ``timeout`` seconds.
        """
        return self._run(lambda: self._admin.record_outcome(txid, verdict, branches, who, why, timeout=timeout))

    def held_locks(self, name: str | None = None, *, limit: int = 100, timeout: float = TIMEOUT_S) -> Page[LockRow]:
        """The holders of locks and the waiting programs, earliest first: of all locks, or of ``name``.

        The list comes from one node, so it may be slightly out of date.
        """
        return self._run(lambda: self._admin.held_locks(name, limit=limit, timeout=timeout))

    def break_lock(self, name: str, who: str, why: str, *, timeout: float = TIMEOUT_S) -> None:
        """Take a lock away from its holders, who notice it at their next renewal. ``who`` and ``why``: for
        the audit log.

        Raises LocalProtocolError if no program holds it. After Unavailable, check ``held_locks`` before you repeat the
        call: it would take the lock from the next holder.
        """
        return self._run(lambda: self._admin.break_lock(name, who, why, timeout=timeout))
