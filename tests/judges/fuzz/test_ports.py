"""For any input on a node's ports, each request gets a definite response or its connection is closed.

A bug in the node would reach the event loop's exception handler and fail these tests (memory.run).
"""

import asyncio
from contextlib import suppress
from typing import Any

from hypothesis import event, given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord.api.messages import inspection, voters
from raftcoord.api.messages.losses import STORE_STATE
from raftcoord.errors import RaftcoordError, Unavailable
from raftcoord.rpc import codes, server
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.frames import decode
from raftcoord.types import State, TxId, Verdict
from tests.judges.fuzz.client_streams import (
    _asked,
    branch_names,
    requests,
    streams,
    timeouts,
    txid_lists,
    txids,
)
from tests.judges.fuzz.shapes import altered, ints, one_at_a_time, pieces, texts, values
from tests.node.local_consensus import Log
from tests.node.world import Caller, Clock, End, Served, dial, serving
from tests.rpc.endpoints import Recorder
from tests.support import memory
from tests.support.effort import examples

branch_requests = st.one_of(
    _asked("status", txids, branch_names | values),
    _asked("resolve", txids, branch_names | values, timeouts | values),
    _asked("report_loss", branch_names | values, txid_lists | values),
    st.tuples(st.sampled_from(["status", "resolve", "decide"]) | texts, st.lists(values, max_size=4)),
)
notifications = st.tuples(st.sampled_from([voters.NODES, voters.STOPS]), txid_lists | st.lists(values, max_size=2))
votes = st.sampled_from([[1, ""], [1, ""], [2, ""], [0, "sold out", "voted-no", None]])
refusals = st.builds(
    RpcError,
    st.sampled_from(
        ["not_prepared", "already_committed", codes.OVERLOADED, codes.UNAVAILABLE, codes.INTERNAL, codes.IN_DOUBT, "?"]
    )
    | texts,
    texts,
    st.dictionaries(texts, values, max_size=2),
)
answers = st.one_of(votes, votes, st.just(True), altered(votes, ints | values), values, refusals, st.just(...))
"""A participant's responses. ``...`` closes the connection instead."""

scripts = st.just([[1, ""], True]) | st.lists(answers, min_size=1, max_size=3)


class Branch(End):
    """A participant that cycles through the responses in ``script``."""

    def __init__(self, name: str, script: list[Any]) -> None:
        self.name = name
        self.script = script
        self.heard: list[tuple[str, list[Any]]] = []

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        answer = self.script[len(self.heard) % len(self.script)]
        self.heard.append((method, params))
        assert method in (
            "prepare",
            "commit",
            "abort",
            voters.VOTE_AGES,
            inspection.LIST_METHOD,
            inspection.READ_METHOD,
            inspection.RELEASE_METHOD,
        )
        if answer is ...:
            conn.close("so the script says")
        elif isinstance(answer, RpcError):
            conn.reply_failure(request_id, answer)
        else:
            conn.reply(request_id, answer)

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        assert method in (STORE_STATE, voters.OTHERS, voters.ABORTED, voters.RETRY)


async def definite(asked: asyncio.Future[Any]) -> Any:
    """Return the response or its error. Fail on an internal error or a closed connection."""
    async with asyncio.timeout(2 * limits.TIMEOUT_MS_MAX / 1000):
        (answer,) = await asyncio.gather(asked, return_exceptions=True)
    assert not isinstance(answer, BaseException) or isinstance(answer, RpcError)
    assert not isinstance(answer, RpcError) or answer.code not in (codes.INTERNAL, codes.CONNECTION_LOST), answer
    return answer


@examples(100)
@given(
    st.lists(requests, max_size=8),
    st.lists(branch_requests, max_size=3),
    st.lists(st.tuples(branch_names, scripts), max_size=4),
    st.lists(notifications, max_size=2),
    st.booleans(),
    st.booleans(),
)
def test_every_request_gets_definite_response(
    asked: list[tuple[str, list[Any]]],
    asked_by_branch: list[tuple[str, list[Any]]],
    participants: list[tuple[str, list[Any]]],
    notified: list[tuple[str, list[Any]]],
    has_identity: bool,
    has_leader: bool,
) -> None:
    async def work() -> None:
        log = Log("n1")
        async with serving(log, clock=Clock()) as (served,):
            caller = await Caller.of(served)
            banks = [Branch(name, script) for name, script in participants]
            conns = [await join(served, bank, f"{n}", has_identity) for n, bank in enumerate(banks)]
            for conn, (method, params) in zip(conns, notified, strict=False):
                conn.notify(method, params)
            await asyncio.sleep(0.1)  # an invalid notification closes its connection
            if not has_leader:
                log.lead(None)
            for method, params in asked:
                answer = await definite(caller.begin(method, *params))
                event(f"{method[:16]}: {answer.code if isinstance(answer, RpcError) else 'answered'}")
                if method == "submit" and not isinstance(answer, RpcError) and answer[0] == State.COMMITTED:
                    event("committed")
                    decision = served.decision(TxId(params[0]))
                    assert decision is not None
                    assert decision.verdict is Verdict.COMMIT
                    assert set(params[1]) <= {name for name, script in participants if any(is_a_yes(a) for a in script)}
            for method, params in asked_by_branch:
                for bank, conn in zip(banks, conns, strict=True):
                    if not conn.closed and ... not in bank.script:  # such a script closes the connection itself
                        await definite(conn.request(method, params))
            assert not caller.conn.closed

    memory.run(work)


def is_a_yes(answer: Any) -> bool:
    """Return whether the response may count as a vote to commit."""
    return isinstance(answer, list) and len(answer) == 2 and type(answer[0]) is int and answer[0] in (1, 2)


async def join(served: Served, bank: Branch, instance: str, has_identity: bool) -> Connection:
    details: dict[str, Any] = {"name": bank.name, "instance": instance}
    if has_identity:
        details["identity"] = bank.name.encode().hex().zfill(32)
        with suppress(Unavailable):  # the first hello only registers the identity
            conn, _ = await dial(served, bank, "participant", details)
            return conn
    conn, _ = await dial(served, bank, "participant", details)
    return conn


hellos = st.one_of(
    st.tuples(
        st.sampled_from(["client", "participant", "peer"]),
        st.fixed_dictionaries({"name": branch_names, "instance": texts}),
    ),
    st.tuples(texts, st.dictionaries(texts | st.sampled_from(["name", "instance"]), values, max_size=3)),
)


@examples(60)
@given(hellos, st.booleans())
def test_any_hello_is_accepted_or_rejected(hello: tuple[str, dict[str, Any]], founded: bool) -> None:
    async def work() -> None:
        async with serving(Log("n1", founded=founded), clock=Clock()) as (served,):
            with suppress(RaftcoordError):
                end = Branch("", [True]) if hello[0] == "participant" else End()
                conn, _ = await dial(served, end, *hello)
                event(f"welcome {hello[0]}")
                assert hello[0] in ("client", "participant")
                assert not isinstance(await definite(Caller(conn).begin("node")), type(None))

    memory.run(work)


# -- bytes -------------------------------------------------------------------------------------------------------------


async def events_of(parts: list[bytes]) -> tuple[list[Any], bytes]:
    """Send a stream in these chunks, and return the handler's events and the response."""
    handler = Recorder()
    port = await server.listen("memory", 1, lambda: handler, max_frame_bytes=4096, label="port")
    _, raw = await asyncio.get_running_loop().create_connection(memory.Raw, "memory", 1)
    raw.write(*parts)
    raw.close()
    await raw.ended.wait()
    port.close()
    await port.wait_closed()
    return handler.events, bytes(raw.heard)


@examples(100)
@given(streams, st.data())
def test_connection_events_are_independent_of_chunking(stream: bytes, data: st.DataObject) -> None:
    cut = data.draw(pieces(stream))

    async def work() -> None:
        whole, _ = await events_of([stream])
        closings = [told for told in whole if told[0] == "closed"]
        assert len(closings) == 1
        assert whole[-1] == closings[0]
        event(str(whole[-1][1])[:30])
        assert repr((await events_of(one_at_a_time(stream)))[0]) == repr(whole)
        assert repr((await events_of(cut))[0]) == repr(whole)

    memory.run(work)


@examples(100)
@given(streams)
def test_client_port_responds_or_disconnects_on_any_bytes(stream: bytes) -> None:
    async def work() -> None:
        async with serving(Log("n1"), clock=Clock()) as (served,):
            caller = await Caller.of(served)
            loop = asyncio.get_running_loop()
            _, raw = await loop.create_connection(memory.Raw, "memory", served.node.client_port)
            raw.write(stream)
            await asyncio.sleep(10)
            assert all(well_formed(message) for message in split(bytes(raw.heard)))
            raw.close()
            assert not isinstance(await definite(caller.begin("node")), RpcError)  # other clients still work

    memory.run(work)


def split(heard: bytes) -> list[Any]:
    messages = []
    while heard:
        length = int.from_bytes(heard[:4], "big")
        messages.append(decode(heard[4 : 4 + length]))
        heard = heard[4 + length :]
    return messages


def well_formed(message: Any) -> bool:
    """Return whether the message is a response other than an internal error."""
    return message[0] == 1 and (message[2] is None or message[2][0] != codes.INTERNAL)
