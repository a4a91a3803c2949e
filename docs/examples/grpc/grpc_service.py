"""Lets a unary grpcio method join its caller's transaction. The guide is docs/guides/services.md.

The ticket arrives in the request's metadata, and the receipt leaves in the trailing metadata. Call ``joined`` from your
servicer:

    def take_item(session, request):
        item = session.get(Item, request.item, with_for_update=True)
        if item.amount < request.count:
            raise Refused("sold out")
        item.amount -= request.count
        return stock_pb2.TakeReply(left=item.amount)

    class Stock(stock_pb2_grpc.StockServicer):
        def Take(self, request, context):
            return joined(sessions, take_item, request, context)

``sessions`` is a sessionmaker for raftcoord's Session. Create its client with ``worker=True``, so that a resolver runs.
Stop the server on SIGTERM, and close the client afterwards. Otherwise, the process ends while branches are prepared:

    with client:
        signal.signal(signal.SIGTERM, lambda *_: server.stop(10))
        server.start()
        server.wait_for_termination()
"""

from http import HTTPStatus

import grpc

from raftcoord import Refused
from raftcoord.integrations.sqlalchemy import JoinTicket


def joined(sessions, work, request, context):
    """Return ``work(session, request)`` from the caller's transaction, and send the receipt however it ends."""
    ticket = JoinTicket(dict(context.invocation_metadata()))
    status = HTTPStatus.INTERNAL_SERVER_ERROR
    try:
        with sessions() as session:
            reply = session.run_joined(lambda session: work(session, request), ticket)
        status = HTTPStatus.OK
        return reply
    except Refused as refusal:
        status = refusal.status
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(refusal))
    finally:
        pairs = ticket.receipt(status).items()
        context.set_trailing_metadata([(name.lower(), value) for name, value in pairs])
