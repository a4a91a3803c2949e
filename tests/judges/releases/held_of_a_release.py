"""``python -P held_of_a_release.py ROLE URL alone|shared``: functions that commit by themselves, on either release.

fail     leaves the rows of a reserve, a confirm and a cancel that have committed by themselves and then failed
serve    repeats the requests of those branches, together with those of new ones

Both print each call of a function, including those that are rolled back.
"""

import json
import sys
from contextlib import closing
from pathlib import Path
from time import time_ns
from typing import Any

from raftcoord import TxId, Vote, VoteKind
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit, Prepare

ROLE, URL, MODE = sys.argv[1:]
STATE = Path("txids.json")


def call(function: str, connection: Any, payload: str) -> None:
    print(function, payload)
    if ROLE == "fail" and payload == f"fails in {function}":
        connection.cursor().execute("CREATE TABLE IF NOT EXISTS reports (id INT)")
        raise KeyError("price")


class Shop(DatabaseParticipant):
    share_transactions = MODE == "shared"

    def reserve(self, connection: Any, payload: str) -> None:
        call("reserve", connection, payload)

    def confirm(self, connection: Any, payload: str) -> None:
        call("confirm", connection, payload)

    def cancel(self, connection: Any, payload: str) -> None:
        call("cancel", connection, payload)


def send(shop: Shop, *requests: Any) -> list[Any]:
    replies = dict(shop.run(requests))
    return [replies[request] for request in requests]


def prepare(txid: TxId, payload: str) -> Prepare:
    return Prepare(txid, payload, time_ns() // 1_000_000 + 60_000)


def is_yes(reply: object) -> bool:
    return isinstance(reply, Vote) and reply.kind is VoteKind.YES


def fail(shop: Shop) -> None:
    refused, confirmed, cancelled = txids = [TxId.new() for _ in range(3)]
    assert not is_yes(*send(shop, prepare(refused, "fails in reserve")))
    assert all(map(is_yes, send(shop, prepare(confirmed, "fails in confirm"), prepare(cancelled, "fails in cancel"))))
    assert all(send(shop, Commit(confirmed), Abort(cancelled)))
    STATE.write_text(json.dumps(list(map(str, txids))))


def serve(shop: Shop) -> None:
    refused, confirmed, cancelled = map(TxId.parse, json.loads(STATE.read_text()))
    first, second = TxId.new(), TxId.new()
    assert set(shop.prepared()) == {confirmed, cancelled}
    votes = send(shop, prepare(first, "first"), prepare(refused, "fails in reserve"), prepare(second, "second"))
    assert list(map(is_yes, votes)) == [True, False, True], votes
    replies = send(shop, Commit(confirmed), Commit(first), Abort(cancelled), Abort(refused), Abort(second))
    assert [reply is None for reply in replies] == [False, True, False, True, True], replies
    assert not shop.state_trouble()
    assert set(shop.prepared()) == {confirmed, cancelled}


if __name__ == "__main__":
    with closing(Shop("shop", URL)) as opened:
        opened.join("00c1a5be77f0d2e4")
        globals()[ROLE](opened)
