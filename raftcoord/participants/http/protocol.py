"""The HTTP participant protocol: its requests, and the responses that a service must return.

    POST prepare    {"txid", "payload"}    {"txid", "vote"}: "yes", "no" with a "reason", or "read-only"
                                           a yes can have a "result" for the program, a no a "code" and "retryable"
    POST commit     {"txid"}               {"txid", "state"}: the state of the branch after the request
    POST abort      {"txid"}               {"txid", "state"}: "prepared", "committed", "aborted" or "unknown"
    GET prepared                           {"identity", "prepared": [txid, ...]}
    POST join       {"identity"?, "cluster"?}   {"identity", "cluster"}: the first of each that the service was given

Any other response raises ServiceFailed, and leaves the state of the branch unknown.
"""

from __future__ import annotations

import enum
from typing import Any, Final, NamedTuple, NoReturn

from raftcoord._internal.sanitize import sanitize
from raftcoord.api.payloads import validate_result
from raftcoord.errors import AbortCause, LocalProtocolError
from raftcoord.rpc.http_service import Service, ServiceFailed
from raftcoord.types import Payload, TxId, Vote, is_identity

_QUOTED_LENGTH_MAX: Final = 200
_NO_REASON: Final = "the service voted no and gave no reason"


class ServiceState(enum.StrEnum):
    """A branch's state, as reported by a service."""

    PREPARED = "prepared"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"


class JoinReply(NamedTuple):
    """A service's stored identity and cluster id. ``cluster`` is "" if it has not joined one."""

    identity: str
    cluster: str


class PreparedList(NamedTuple):
    """The response to GET prepared: the service's identity and its prepared txids."""

    identity: str
    txids: frozenset[TxId]


def request_vote(service: Service, txid: TxId, payload: Payload, timeout_s: float) -> Vote:
    """Send POST prepare, and return the vote."""
    return read_vote(service, send_prepare(service, txid, payload, timeout_s))


def send_prepare(service: Service, txid: TxId, payload: Payload, timeout_s: float) -> dict[str, Any]:
    """Send POST prepare, and return the response for ``read_vote``."""
    response = service.request_json("POST", "prepare", {"txid": str(txid), "payload": payload}, timeout_s)
    _check_txid("POST prepare", response, txid)
    return response


def read_vote(service: Service, response: dict[str, Any]) -> Vote:
    """Parse the vote from a response to POST prepare."""
    what = "POST prepare"
    match response:
        case {"vote": "yes"}:
            try:
                return Vote.yes(validate_result(response.get("result"), service.url))
            except LocalProtocolError as error:
                _reject_response(what, response, str(error))
        case {"vote": "read-only"}:
            return Vote.read_only()
        case {"vote": "no"}:
            retryable = response.get("retryable")
            if not isinstance(retryable, bool | None):
                _reject_response(what, response, '"retryable" must be true or false')
            reason = sanitize(response["reason"]) if has_reason(response) else _NO_REASON
            cause = AbortCause.UNAVAILABLE if retryable else AbortCause.VOTED_NO
            try:
                return Vote.no(reason, response.get("code"), cause=cause)
            except ValueError as error:
                _reject_response(what, response, str(error))
    _reject_response(what, response, 'the "vote" must be "yes", "no" with a "reason", or "read-only"')


def has_reason(response: dict[str, Any]) -> bool:
    """Return whether a response to POST prepare has a non-blank reason."""
    reason = response.get("reason")
    return isinstance(reason, str) and bool(reason.strip())


def send_outcome(service: Service, verb: str, txid: TxId, timeout_s: float) -> ServiceState:
    """Send POST commit or POST abort, and return the state of the branch afterwards."""
    response = service.request_json("POST", verb, {"txid": str(txid)}, timeout_s)
    _check_txid(f"POST {verb}", response, txid)
    state = response.get("state")
    if isinstance(state, str) and state in tuple(ServiceState):
        return ServiceState(state)
    _reject_response(f"POST {verb}", response, f'the "state" must be one of {", ".join(ServiceState)}')


def list_prepared(service: Service, timeout_s: float) -> PreparedList:
    """Send GET prepared."""
    response = service.request_json("GET", "prepared", None, timeout_s)
    match response:
        case {"identity": identity, "prepared": list(txids)} if is_identity(identity):
            try:
                return PreparedList(identity, frozenset(TxId.parse(txid) for txid in txids))
            except LocalProtocolError as error:
                _reject_response("GET prepared", response, str(error))
    _reject_response(
        "GET prepared",
        response,
        '"identity" must be the first identity that POST join sent, and "prepared" must be a list of txids',
    )


def join_service(service: Service, given: dict[str, str], timeout_s: float) -> JoinReply:
    """Send POST join with the identity and cluster in ``given``."""
    response = service.request_json("POST", "join", given, timeout_s)
    match response:
        case {"identity": identity} if is_identity(identity) and isinstance(response.get("cluster", ""), str):
            return JoinReply(identity, response.get("cluster", ""))
    _reject_response(
        "POST join", response, 'store the first "identity" and the first "cluster" that you receive, and return both'
    )


def _check_txid(what: str, response: dict[str, Any], txid: TxId) -> None:
    if response.get("txid") != str(txid):
        _reject_response(what, response, f'the "txid" must match the request\'s txid, {txid}')


def _reject_response(what: str, response: dict[str, Any], rule: str) -> NoReturn:
    quoted = sanitize(response, _QUOTED_LENGTH_MAX)
    error = ServiceFailed(f"{what} returned {quoted}; correct the service: {rule}")
    error.quoted = quoted
    raise error
