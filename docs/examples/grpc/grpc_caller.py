"""Calls a joined grpcio service with ``tx.http`` or ``session.http``. The guide is docs/guides/services.md.

Pass ``send``, a method of your stub, and a timeout that is shorter than the transaction's:

    from raftcoord import Declined

    def checkout(session):
        request = stock_pb2.TakeRequest(item="book", count=1)
        try:
            return session.http("stock", send, stub.Take, request, timeout=5).reply.left
        except Declined as declined:
            return declined.response.call.details()  # "sold out"

The service's Refused becomes Declined, and any other failure becomes Aborted. Do not give these methods a gRPC retry or
hedging policy, because the service refuses a second request with the same ticket.
"""

from http import HTTPStatus
from types import SimpleNamespace

import grpc

NO_RESPONSE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
STATUSES = {
    grpc.StatusCode.OK: HTTPStatus.OK,
    grpc.StatusCode.FAILED_PRECONDITION: HTTPStatus.CONFLICT,
}


def send(method, request, *, timeout, headers):
    """Call a unary method, and return an object that looks like an HTTP response."""
    metadata = [(name.lower(), value) for name, value in headers.items()]
    try:
        reply, call = method.with_call(request, metadata=metadata, timeout=timeout)
    except grpc.RpcError as error:
        if error.code() in NO_RESPONSE:
            raise
        reply, call = None, error
    trailers = {name.title(): value for name, value in call.trailing_metadata() or ()}
    status = STATUSES.get(call.code(), HTTPStatus.INTERNAL_SERVER_ERROR)
    return SimpleNamespace(status_code=status, headers=trailers, reply=reply, call=call)
