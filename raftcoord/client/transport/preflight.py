"""Checks that the cluster can decide a transaction before its first branch begins.

Outages and clock skew are thus detected before anything is changed or locked. The check needs no round trip if the
active connection is healthy. The nodes may still fail afterwards.
"""

from typing import Any, Final

from raftcoord.api.operations import NODE, STATUS, TxidRequest
from raftcoord.client.transport.link import Link
from raftcoord.client.transport.nodes import Nodes
from raftcoord.client.transport.runtime import Runtime
from raftcoord.errors import ForgottenTxid, FutureTxid, RaftcoordError, Unavailable
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TxId

PROBE_TIMEOUT_S: Final = 2.0
"""How long to look for a node that can record a decision (s). This is longer than a leader election takes."""

_RETRY_DELAY_S: Final = 0.1


async def admit(nodes: Nodes, txid: TxId, timeout: float) -> str:
    """Check that a node is ready to decide ``txid``, and return the cluster id.

    Raises Unavailable, FutureTxid, ForgottenTxid or ConfigError if the check fails.
    """
    if nodes.links and not nodes.failing and nodes.cluster.id:
        link = nodes.in_use
        if link.ready is not None and not link.silent and link.accepts_txid(txid, nodes.runtime.time()):
            return nodes.cluster.id
    deadline = nodes.runtime.time() + min(timeout, PROBE_TIMEOUT_S)
    earlier: list[RaftcoordError] = []
    while True:
        refusals = await _probe_all(nodes, txid, deadline)
        if not refusals:
            return nodes.cluster.id
        nodes.check_releases()
        wrong = next((each for each in refusals if not isinstance(each, Unavailable)), None)
        if wrong is not None:
            raise wrong
        if any(link.closed for link in nodes.links):
            raise Unavailable("this client was closed before the transaction started; create a new client")
        if nodes.runtime.time() + _RETRY_DELAY_S >= deadline:
            # Prefer the previous round's errors, because the deadline may have cut the last round short.
            raise _make_unavailable_error(earlier or refusals, nodes.advice())
        earlier = refusals
        await nodes.runtime.sleep(_RETRY_DELAY_S)


async def _probe_all(nodes: Nodes, txid: TxId, deadline: float) -> list[RaftcoordError]:
    """Probe all nodes, and switch to the first that is ready. Return [] on success, or else the errors."""
    probes = [_probe(link, txid, deadline, nodes.runtime) for link in nodes.links]
    found = await nodes.runtime.gather_until(probes, lambda each: isinstance(each, Link))
    if isinstance(found[-1], Link):
        nodes.set_active_link(found[-1])
        return []
    return [each for each in found if isinstance(each, RaftcoordError)]


async def _probe(link: Link, txid: TxId, deadline: float, runtime: Runtime) -> Link | RaftcoordError:
    """Return ``link`` if its node is ready to decide ``txid``, or else the error."""
    conn = await link.open(deadline)
    if conn is None:
        return Unavailable(f"{link}: {link.why}")
    info = await link.send_request(conn, NODE.method, (), deadline)
    if not isinstance(info, dict):
        return Unavailable(
            f"{link}: {info.message if isinstance(info, RpcError) else 'the node did not report its status'}"
        )
    link.update_clock(info, runtime.time())
    if not info.get("leader"):
        return Unavailable(f"{link}: the node has no leader")
    wall_ms = info.get("wall_ms")
    horizon_ms = info.get("horizon_ms")
    if type(wall_ms) is int and txid.ms > wall_ms + link.clocks.future_ms_max:
        return FutureTxid(
            f"the transaction was not started, because this machine's clock is {(txid.ms - wall_ms) // 1000} s ahead "
            f"of node {link}; the limit is {link.clocks.future_ms_max // 1000} s. Run `raftcoord doctor` to find the "
            "incorrect clock"
        )
    if type(horizon_ms) is int and txid.ms < horizon_ms and (await _is_forgotten(link, conn, txid, deadline)):
        return ForgottenTxid(
            f"the txid {txid} is older than the retention period of node {link}, so the transaction was not started. "
            "Run `raftcoord doctor` to find the incorrect clock"
        )
    if txid.ms < link.lost_until_ms:
        return _make_recovery_error(link, txid, wall_ms if type(wall_ms) is int else txid.ms)
    return link


def _make_recovery_error(link: Link, txid: TxId, wall_ms: int) -> RaftcoordError:
    """Return the error for a txid that predates the cluster's recovery cutoff."""
    if wall_ms < link.lost_until_ms:
        left_s = (link.lost_until_ms - wall_ms) // 1000 + 1
        return Unavailable(f"{link}: the cluster was just recovered and will accept new transactions in {left_s} s")
    if wall_ms - txid.ms < 2 * PROBE_TIMEOUT_S * 1000:  # the wait ended while this transaction was looking for a node
        return Unavailable(f"{link}: the cluster was just recovered, after this transaction began")
    return ForgottenTxid(
        f"the transaction was not started, because its txid {txid} has a timestamp from before the cluster was "
        f"recovered. This machine's clock is {(wall_ms - txid.ms) // 1000} s behind the clock of node {link}. Run "
        "`raftcoord doctor` to find the incorrect clock"
    )


async def _is_forgotten(link: Link, conn: Any, txid: TxId, deadline: float) -> bool:
    """Return whether a status request confirms that ``txid`` has expired.

    The reported horizon is not enough, because a lagging node may report one that has since been lowered.
    """
    status = await link.send_request(conn, STATUS.method, STATUS.encode(TxidRequest(txid)), deadline)
    return type(status) is list and status[:1] == [State.FORGOTTEN]


def _make_unavailable_error(refusals: list[RaftcoordError], advice: str) -> Unavailable:
    each = "; ".join(dict.fromkeys(map(str, refusals)))
    advice = advice or "retry when a majority of the nodes is running; `raftcoord doctor` shows which nodes are down"
    return Unavailable(f"no node is ready to record a decision, so the transaction was not started ({each}); {advice}")
