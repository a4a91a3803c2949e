"""Clients and participants parse or reject any node response, and never mistake garbage for an outcome."""

import asyncio
import json
import random
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgpack
from hypothesis import event, example, given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord._internal.env import Env
from raftcoord.admin.instance_reader import InstanceReader
from raftcoord.api import answers
from raftcoord.api.messages import inspection, voters
from raftcoord.api.messages.keys import BOUND_KEY, BoundKey
from raftcoord.api.messages.losses import STORE_STATE
from raftcoord.api.messages.tracing import TRACE, StepKind, Trace
from raftcoord.api.reports.explain import explain_transaction
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.transport.settings import NodeAddress
from raftcoord.config import Address
from raftcoord.errors import RaftcoordError
from raftcoord.participants.interface import WrongCluster
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import Worker
from raftcoord.rpc import codes, server
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.types import Answer, Outcome, State, TxId, TxnStatus, Verdict
from tests.judges.fuzz.shapes import NOW_MS, altered, as_request, ints, texts, values
from tests.support import memory
from tests.support.effort import examples

TXID = TxId.new(NOW_MS, bytes(10))
CLUSTER = "00000000000000aa"
PORT = 1

told = st.tuples(st.sampled_from(State).map(int), texts, texts, st.integers(0, 9), st.integers(0, 9)).map(list)
details = st.tuples(
    st.sampled_from([None, "voted-no", "unavailable"]),
    st.sampled_from([None, "sold-out"]),
    st.none() | st.lists(texts, max_size=2),
    st.none() | st.dictionaries(texts, values, max_size=2),
)
told_in_detail = st.tuples(told, details).map(lambda parts: [*parts[0], *parts[1]])
bound_key = st.tuples(
    st.sampled_from([None, 0, NOW_MS]),
    st.booleans(),
    st.sampled_from([None, "upgrade"]),
    st.sampled_from([None, str(TXID)]),
).map(list)
row = st.fixed_dictionaries(
    {
        "txid": st.just(bytes(TXID)),
        "state": st.sampled_from(State).map(int),
        "branches": st.lists(texts, max_size=2),
        "outstanding": st.lists(texts, max_size=2),
        "reason": texts,
        "branch": texts,
        "at_ms": st.integers(0, 9),
        "term": st.integers(0, 9),
        "index": st.integers(0, 9),
    },
    optional={
        "running": st.fixed_dictionaries({"phase": texts, "ballots": st.dictionaries(texts, texts, max_size=2)}),
        "undos": st.lists(texts, max_size=2),
        "closed": st.lists(
            st.fixed_dictionaries({"branch": texts, "who": texts, "why": texts, "at_ms": st.integers(0, 9)}), max_size=2
        ),
    },
)
times = st.integers(0, 9) | st.just(limits.TIME_MS_MAX)
trace = st.fixed_dictionaries(
    {
        "node": texts,
        "now_ms": times,
        "since_ms": times,
        "steps": st.lists(
            st.tuples(st.sampled_from(StepKind).map(str), texts, times, times, st.integers(1, 9), texts).map(list),
            max_size=3,
        ),
        "leaders": st.lists(st.tuples(times, texts, st.integers(0, 9)).map(list), max_size=2),
        "clocks": st.dictionaries(texts, times, max_size=2),
        "row": row | st.none(),
        "damages": st.just([]),
        "connected": st.lists(texts, max_size=2),
        "resources": st.lists(texts, max_size=2),
    }
)
good = told | told_in_detail | bound_key | row | trace | st.lists(row, max_size=2) | st.just(True) | st.none()
results = good | altered(good, ints | values) | values
known_codes = [codes.BAD_REQUEST, codes.TXID_USED, codes.OVERLOADED, codes.UNAVAILABLE, codes.IN_DOUBT, codes.INTERNAL]
known_codes += [codes.WRONG_VERSION, codes.WRONG_CLUSTER, codes.CONNECTION_LOST]
refusals = st.builds(
    RpcError,
    st.sampled_from(known_codes) | texts,
    texts,
    st.fixed_dictionaries({}, optional={"txid": st.just(bytes(TXID)) | values, "why": texts | values}),
)
hello = st.fixed_dictionaries(
    {"node": st.just("n1"), "cluster": st.just(CLUSTER), "cluster_name": st.just("demo")},
    optional={voters.CHECKS_VOTERS: st.just(True)},
)
hellos = st.one_of(hello, hello, hello, altered(hello, ints | values, 1), refusals)
hellos = hellos.map(lambda said: said if isinstance(said, (dict, RpcError)) else {"node": said})


def is_row(shown: Any) -> bool:
    return (
        isinstance(shown["txid"], TxId)
        and isinstance(shown["state"], State)
        and all(type(name) is str for key in ("branches", "outstanding") for name in shown[key])
        and all(type(shown[key]) is str for key in ("reason", "branch"))
        and all(type(shown[key]) is int for key in ("at_ms", "term", "index"))
    )


def is_outcome(found: Any) -> bool:
    return type(found.reason) is str and type(found.term) is type(found.index) is int


def has_valid_details(found: Any) -> bool:
    return all(type(name) is str for name in found.outstanding or ()) and isinstance(found.results, dict | None)


def is_bound_key(found: Any) -> bool:
    return type(found) is BoundKey and (found.created_ms is None or type(found.created_ms) is int)


def is_explained(why: Any) -> bool:
    return all(type(line) is str for line in (*why.sentences, *why.unknown, *(moment.text for moment in why.timeline)))


@examples(200)
@given(st.lists(trace | altered(trace, ints | values, 1), min_size=1, max_size=3))
def test_any_trace_is_explained_or_refused(said: list[Any]) -> None:
    told: dict[str, Any] = {}
    for number, one in enumerate(said):
        try:
            told[f"n{number}"] = TRACE.read(one)
        except answers.UnreadableAnswer as refused:
            told[f"n{number}"] = refused
    event(f"{sum(isinstance(each, Trace) for each in told.values())} traces")
    why = explain_transaction(TXID, told, None)
    assert why.sentences
    assert is_explained(why)
    assert json.dumps(why.to_json())


@examples(200)
@given(results)
def test_any_response_is_parsed_or_rejected(result: Any) -> None:
    for read, is_good in (
        (
            lambda: answers.TXN_STATUS.read(result),
            lambda known: type(known) is TxnStatus and type(known.state) is State and is_outcome(known),
        ),
        (
            lambda: answers.FINAL_STATUS.read(result),
            lambda known: known.state is not State.UNDECIDED and is_outcome(known) and has_valid_details(known),
        ),
        (lambda: answers.ROWS.read(result), lambda page: all(map(is_row, page[0]))),
        (lambda: answers.ROW_OR_NONE.read(result), lambda row: row is None or is_row(row)),
        (lambda: BOUND_KEY.read(result), is_bound_key),
        (lambda: answers.STATUS.read(result), lambda found: type(found) is dict),
    ):
        try:
            found = read()
        except answers.UnreadableAnswer:
            continue
        event(type(found).__name__)
        assert is_good(found), found


class AnyNode:
    """A fake node that cycles through scripted responses. ``...`` closes the connection."""

    def __init__(self, hellos: list[Any], answers: list[Any]) -> None:
        self.hellos = hellos
        self.answers = answers
        self.greeted = 0
        self.asked = 0
        self.conns: list[Connection] = []

    def on_open(self, conn: Connection) -> None:
        self.conns.append(conn)

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        said = self.hellos[self.greeted % len(self.hellos)]
        self.greeted += 1
        if isinstance(said, RpcError):
            raise said
        return dict(said)

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        said = self.answers[self.asked % len(self.answers)]
        self.asked += 1
        if said is ...:
            conn.close("so the script says")
        elif isinstance(said, RpcError):
            conn.reply_failure(request_id, said)
        else:
            conn.reply(request_id, said)

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        assert method in (voters.NODES, voters.STOPS)

    def on_closed(self, conn: Connection, reason: str) -> None:
        self.conns.remove(conn)


async def listening(node: AnyNode) -> server.Server:
    return await server.listen("memory", PORT, lambda: node, max_frame_bytes=1 << 20, label="n1")


said_back = st.lists(results | results | refusals | st.just(...), min_size=1, max_size=4)
CALLS = {
    "submit": lambda client: client.submit({"bank-a": 1}, txid=TXID, timeout=2),
    "submit_with_key": lambda client: client.submit({"bank-a": 1}, key="k", timeout=2, wait="completed", results=True),
    "find_key": lambda client: client.admin.find_key("k", timeout=2),
    "allow_keys": lambda client: client.admin.allow_keys(timeout=2),
    "list_prepared": lambda client: InstanceReader(client, "bank-a").list_txids(3),
    "read_prepared": lambda client: InstanceReader(client, "bank-a").read([TXID]),
    "undecided": lambda client: client.admin.undecided_transactions(timeout=2),
    "status": lambda client: client.status(TXID, timeout=2),
    "resolve": lambda client: client.resolve(TXID, timeout=2),
    "decide": lambda client: client.decide(TXID, Verdict.COMMIT, ["bank-a"], timeout=2),
    "complete": lambda client: client.complete(TXID, timeout=2),
    "transactions": lambda client: client.admin.transactions(timeout=2),
    "show": lambda client: client.admin.show(TXID, timeout=2),
    "node_info": lambda client: client.admin.node_info("n1", timeout=2),
    "nodes": lambda client: client.admin.nodes(timeout=2),
    "why": lambda client: client.admin.why(TXID, timeout=2),
}
IS_GOOD = {
    "submit": lambda found: type(found) is Outcome and is_outcome(found),
    "submit_with_key": lambda found: type(found) is Outcome and is_outcome(found) and has_valid_details(found),
    "find_key": is_bound_key,
    "allow_keys": lambda found: found is None or type(found) is str,
    "list_prepared": lambda found: all(type(txid) is TxId for txid in found[0]) and type(found[1]) is int,
    "read_prepared": lambda found: found.keys() <= {TXID} and json.dumps(list(found.values())),
    "undecided": lambda found: all(map(is_row, found.rows)),
    "status": lambda found: type(found) is Answer and is_outcome(found),
    "resolve": lambda found: type(found) is Answer and found.state is not State.UNDECIDED,
    "decide": lambda found: type(found) is Outcome and is_outcome(found),
    "complete": lambda found: found is None,
    "transactions": lambda found: all(map(is_row, found)),
    "show": lambda found: found is None or is_row(found),
    "node_info": lambda found: type(found) is dict,
    "nodes": lambda found: all(type(one) is dict or isinstance(one, RaftcoordError) for one in found.values()),
    "why": lambda found: json.dumps(found.to_json()) and is_explained(found),
}


record = st.fixed_dictionaries(
    {
        "ended": st.sampled_from([None, "upgrade"]),
        "instances": st.integers(0, 2),
        "total": st.integers(0, 2),
        "txids": st.lists(st.just(str(TXID)), max_size=2),
        "branches": st.lists(st.sampled_from([None, "", msgpack.packb({"payload": 1, "result": 2}).hex()]), max_size=2),
    },
    optional={"problem": texts, "trouble": texts},
)
RECORD_CALLS = ["allow_keys", "list_prepared", "read_prepared"]


@examples(120)
@given(
    st.lists(hellos, min_size=1, max_size=2),
    said_back,
    st.lists(st.sampled_from(sorted(CALLS)), min_size=1, max_size=3),
)
def test_client_returns_valid_result_or_raftcoord_error(
    greetings: list[Any], said: list[Any], calls: list[str]
) -> None:
    check_calls(greetings, said, calls)


@examples(40)
@given(hello, st.lists(record | altered(record, ints | values), min_size=1, max_size=3))
@example({"node": "n1", "cluster": CLUSTER, "cluster_name": "demo"}, [{"instances": "one"}])
def test_fields_of_an_operator_response_are_checked(greeting: Any, said: list[Any]) -> None:
    check_calls([greeting], said, RECORD_CALLS)


def check_calls(greetings: list[Any], said: list[Any], calls: list[str]) -> None:
    async def work() -> None:
        port = await listening(AnyNode(greetings, said))
        env = Env(lambda: NOW_MS, random.Random(1))
        async with AsyncClient([NodeAddress("127.0.0.1", PORT, "n1")], cluster_name="demo", env=env) as client:
            for call in calls:
                try:
                    found = await CALLS[call](client)
                except RaftcoordError as error:
                    event(f"{call}: {type(error).__name__}")
                    known = not isinstance(error, RpcError)
                else:
                    event(f"{call}: good")
                    known = bool(IS_GOOD[call](found))
                assert known
        port.close()
        await port.wait_closed()

    memory.run(work)


# -- what a node asks of a participant ---------------------------------------------------------------------------------

operation = st.fixed_dictionaries(
    {"op": st.sampled_from(["add", "set", "delete", "expect"]), "key": st.sampled_from(["alice", "bob", "new"])},
    optional={"amount": st.integers(-5, 200) | st.none(), "min": st.integers(-5, 5)},
)
payload = st.lists(operation, min_size=1, max_size=3)
txids = st.sampled_from([TXID, TxId.new(NOW_MS + 1, bytes(10)), TxId.new(NOW_MS - 86_400_000 * 30, bytes(10))]).map(
    bytes
)
asked = st.one_of(
    st.tuples(
        st.just("prepare"),
        st.tuples(txids, payload | altered(payload, ints | values), st.just(1000), st.just(False), st.just(0)).map(
            list
        ),
    ),
    st.tuples(st.sampled_from(["commit", "abort"]), st.tuples(txids).map(list)),
    st.tuples(st.just("prepare"), st.tuples(txids, payload, st.just(1000), st.booleans(), ints).map(list)),
    st.tuples(st.sampled_from([voters.VOTE_AGES, inspection.READ_METHOD]), st.lists(txids, max_size=2)),
    st.tuples(st.just(inspection.LIST_METHOD), st.tuples(st.none() | txids).map(list)),
    st.tuples(st.just(inspection.RELEASE_METHOD), st.tuples(txids, st.booleans()).map(list)),
    st.tuples(st.just(voters.OTHERS), st.tuples(ints).map(list)),
    st.tuples(st.sampled_from([voters.ABORTED, voters.RETRY]), st.lists(txids, max_size=2)),
    st.tuples(st.sampled_from(["commit", "abort"]), st.tuples(txids, st.just(True)).map(list)),
    st.tuples(
        st.just(STORE_STATE),
        st.tuples(ints, st.booleans(), st.lists(txids, max_size=2), st.lists(txids, max_size=2)).map(list),
    ),
)
requests = asked | altered(asked.map(list), ints | values).map(as_request)


@examples(60)
@given(st.lists(hellos, min_size=1, max_size=2), said_back, st.lists(requests, min_size=2, max_size=8))
@example([{"node": "n1", "cluster": CLUSTER, "cluster_name": "demo"}], [None], [(STORE_STATE, [1])])
@example([{"node": "n1", "cluster": CLUSTER, "cluster_name": "demo"}], [None], [(STORE_STATE, [1, False, [b""], []])])
def test_worker_handles_arbitrary_node_messages(
    greetings: list[Any], said: list[Any], requests_: list[tuple[str, list[Any]]]
) -> None:
    async def work() -> None:
        node = AnyNode(greetings, said)
        port = await listening(node)
        env = Env(lambda: NOW_MS, random.Random(1))
        with tempfile.TemporaryDirectory() as place:
            bank = SqliteParticipant(Path(place) / "bank.db", wall_ms=env.wall_ms)
            with closing(bank):
                bank.open_accounts({"alice": 100, "bob": 100})
                worker = Worker(bank, "bank-a", [Address("127.0.0.1", PORT)], env, executor=memory.Here())
                running = asyncio.create_task(worker.run())
                await asyncio.sleep(3)
                for method, params in requests_:
                    for conn in [conn for conn in node.conns if not conn.closed and worker.ready.is_set()]:
                        await check_reply(conn, method, params)
                await asyncio.sleep(20)
                worker.stop()
                with suppress(WrongCluster):
                    await running
                bank.prepare(TxId.new(NOW_MS, b"0123456789"), [{"op": "add", "key": "alice", "amount": 1}])
        port.close()
        await port.wait_closed()

    memory.run(work)


async def check_reply(conn: Connection, method: str, params: list[Any]) -> None:
    if method in (STORE_STATE, voters.OTHERS, voters.ABORTED, voters.RETRY):
        conn.notify(method, params)
        await asyncio.sleep(1)
        return
    (reply,) = await asyncio.gather(conn.request(method, params), return_exceptions=True)
    if isinstance(reply, RpcError):
        event(f"{method[:8]}: {reply.code}")
        refusals = ("not_prepared", "already_committed", voters.NOT_VOTER)
        assert reply.code in (codes.BAD_REQUEST, codes.CONNECTION_LOST, *refusals)
    elif method in (inspection.LIST_METHOD, inspection.READ_METHOD, inspection.RELEASE_METHOD):
        assert isinstance(reply, dict)
    elif method == voters.VOTE_AGES:
        assert isinstance(reply, list)
        assert len(reply) == len(params)
    else:
        event(f"{method}: {reply if reply is True else reply[0]}")
        assert (method == "prepare") == isinstance(reply, list)
