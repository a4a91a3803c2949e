"""Invalid arguments are rejected with a helpful message before anything is sent."""

import asyncio
from typing import Any

import pytest

from raftcoord import ABORT, COMMIT, AsyncClient, Client, ConfigError, LocalProtocolError, TxId, limits
from raftcoord.api import fields
from raftcoord.api.payloads import validate_payloads
from raftcoord.client.transport.deadlines import Deadlines
from raftcoord.limits import ConnectionBounds
from raftcoord.rpc import frames
from raftcoord.rpc.codes import SILENT
from raftcoord.rpc.connection import Connection
from tests.client.scripted_node import ClientOf, ScriptedNode, cluster, committed, raw
from tests.support.until import async_until


def nested(levels: int) -> Any:
    payload: Any = 1
    for _ in range(levels):
        payload = [payload]
    return payload


def cycle() -> list[Any]:
    round_and_round: list[Any] = []
    round_and_round.append(round_and_round)
    return round_and_round


WRONG: dict[str, tuple[str, dict[str, Any], str]] = {
    "no participant": ("submit", {"payloads": {}}, "at least one participant"),
    "not a mapping": ("submit", {"payloads": ["bank-a"]}, "list is not a mapping"),
    "a bad name": ("submit", {"payloads": {"Bank A": 1}}, "participant 'Bank A' is not a name"),
    "a name that is no text": ("submit", {"payloads": {7: 1}}, "participant 7 is not a name"),
    "a set": ("submit", {"payloads": {"bank-a": {1, 2}}}, "contains a value of type set; send sorted(value)"),
    "an object": ("submit", {"payloads": {"bank-a": [object()]}}, "contains a value of type object"),
    "a key that is no text": ("submit", {"payloads": {"bank-a": {1: 2}}}, "type int; keys must be text"),
    "too large an integer": ("submit", {"payloads": {"bank-a": 1 << 64}}, "more than 64 bits"),
    "too small an integer": ("submit", {"payloads": {"bank-a": -(1 << 63) - 1}}, "more than 64 bits"),
    "half a surrogate pair": ("submit", {"payloads": {"bank-a": "\ud800"}}, "an unpaired surrogate"),
    "a cycle": ("submit", {"payloads": {"bank-a": cycle()}}, "nested deeper than 32"),
    "a timeout of zero": ("submit", {"payloads": {"a": 1}, "timeout": 0}, "to 600, got 0"),
    "a timeout of ten minutes and a bit": ("submit", {"payloads": {"a": 1}, "timeout": 600.001}, "got 600.001"),
    "a timeout that is no number": ("submit", {"payloads": {"a": 1}, "timeout": float("nan")}, "got nan"),
    "a timeout that is text": ("status", {"txid": TxId.new(), "timeout": "5"}, "got '5'"),
    "a timeout that is true": ("resolve", {"txid": TxId.new(), "timeout": True}, "got True"),
    "another wait": ("submit", {"payloads": {"a": 1}, "wait": "prepared"}, "wait must be 'decided'"),
    "a short txid": ("status", {"txid": "abc"}, "'abc' is not a txid"),
    "a UUIDv4": ("resolve", {"txid": "f47ac10b-58cc-4372-a567-0e02b2c3d479"}, "is not a txid"),
    "a verdict that is a number": ("decide", {"txid": TxId.new(), "verdict": 1}, "verdict must be raftcoord.COMMIT"),
    "branches as text": (
        "decide",
        {"txid": TxId.new(), "verdict": COMMIT, "branches": "pg"},
        "must be a list of names",
    ),
    "branches as a number": ("complete", {"txid": TxId.new(), "branches": 5}, "must be a list of names"),
    "a branch twice": ("decide", {"txid": TxId.new(), "verdict": COMMIT, "branches": ["a", "a"]}, "named twice"),
    "a branch that is a list": (
        "decide",
        {"txid": TxId.new(), "verdict": COMMIT, "branches": [["a"]]},
        "list of names",
    ),
    "a bad branch": ("complete", {"txid": TxId.new(), "branches": ["a", "-"]}, "branch '-' is not a name"),
    "a commit with a reason": ("decide", {"txid": TxId.new(), "verdict": COMMIT, "reason": "x"}, "must be omitted"),
    "a reason that is too long": ("decide", {"txid": TxId.new(), "verdict": ABORT, "reason": "x" * 501}, "at most 500"),
    "a limit of zero": ("transactions", {"limit": 0}, "from 1 to 1000"),
    "a limit past the bound": ("transactions", {"limit": 1001}, "from 1 to 1000"),
    "another state": ("transactions", {"state": "lost"}, "got 'lost'"),
}


@pytest.mark.parametrize(("method", "given", "says"), WRONG.values(), ids=WRONG.keys())
def test_invalid_input_is_rejected_before_sending(
    client_of: ClientOf, method: str, given: dict[str, Any], says: str
) -> None:
    async def main() -> None:
        async with cluster(1) as nodes:
            async with client_of(nodes) as client:
                with pytest.raises(LocalProtocolError) as caught:
                    await getattr(client.admin if method == "transactions" else client, method)(**given)
                assert says in str(caught.value)
            assert not nodes[0].asked
            assert not nodes[0].conns

    asyncio.run(main())


def test_all_payload_types_round_trip(client_of: ClientOf) -> None:
    payload = [None, True, -(1 << 63), (1 << 64) - 1, 1.5, float("inf"), "\0ä", b"\xff", {"k": [1], "": {}}, []]

    async def main() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = committed()
            await client.submit({"bank-a": payload, "bank-b": (1, 2)})
            assert nodes[0].asked[-1][1][1] == {"bank-a": payload, "bank-b": [1, 2]}

    asyncio.run(main())


def test_payload_nesting_limit_is_enforced(client_of: ClientOf) -> None:
    deepest = nested(limits.PAYLOAD_NESTING_MAX)

    async def main() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = committed()
            await client.submit({"bank-a": deepest})
            assert nodes[0].asked[-1][1][1] == {"bank-a": deepest}
            with pytest.raises(LocalProtocolError, match="nested deeper than 32 levels"):
                await client.submit({"bank-a": [deepest]})

    asyncio.run(main())


def test_payload_size_limit_is_enforced(client_of: ClientOf) -> None:
    room = limits.PAYLOAD_BYTES_MAX - len(frames.get_packer()({"bank-a": b"x" * 70_000})) + 70_000

    async def main() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = committed()
            await client.submit({"bank-a": b"x" * room})
            assert len(nodes[0].asked[-1][1][1]["bank-a"]) == room
            with pytest.raises(LocalProtocolError, match="at most 1048576 are allowed"):
                await client.submit({"bank-a": b"x" * (room + 1)})

    asyncio.run(main())


def test_branch_limit_is_enforced() -> None:
    names = [f"b{number}" for number in range(limits.BRANCHES_MAX + 1)]
    assert fields.validate_branches(names[:-1]) == tuple(names[:-1])
    assert len(validate_payloads(dict.fromkeys(names[:-1]))) == limits.BRANCHES_MAX
    for call in (fields.validate_branches, lambda given: validate_payloads(dict.fromkeys(given))):
        with pytest.raises(LocalProtocolError, match="at most 64 branches, got 65"):
            call(names)


def test_payload_item_limit_is_enforced() -> None:
    envelope = 3  # the map, a name and the list
    validate_payloads({"a": [None] * (limits.PAYLOAD_ITEMS_MAX - envelope)})
    with pytest.raises(LocalProtocolError, match="more than 65000 items"):
        validate_payloads({"a": [None] * (limits.PAYLOAD_ITEMS_MAX - envelope + 1)})


def test_boundary_timeouts_are_accepted() -> None:
    assert fields.validate_seconds(0.001) == 0.001
    assert fields.validate_seconds(600) == 600
    with pytest.raises(LocalProtocolError):
        fields.validate_seconds(0.0009)


def test_client_does_not_validate_txid_timestamp() -> None:
    far = TxId.new(1_700_000_000_000 + 2 * limits.DECIDE_FUTURE_MS_MAX)
    assert fields.validate_txid(str(far)) == far


@pytest.mark.parametrize("grace", [0, 0.5, limits.GRACE_MS_MAX / 1000])
def test_valid_grace_period_is_accepted(grace: float) -> None:
    assert AsyncClient.from_addresses(["127.0.0.1:1"], grace=grace).grace == grace


@pytest.mark.parametrize("grace", [-0.001, limits.GRACE_MS_MAX / 1000 + 0.001, True, None, "2", float("nan")])
def test_out_of_range_grace_period_is_rejected(grace: Any) -> None:
    with pytest.raises(LocalProtocolError, match="grace"):
        AsyncClient.from_addresses(["127.0.0.1:1"], grace=grace)


def test_txid_accepts_uuid_format() -> None:
    txid = TxId.new()
    text = str(txid)
    hyphened = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
    assert raw(fields.validate_txid(hyphened)) == raw(txid)


@pytest.mark.parametrize("addresses", [[], ["127.0.0.1"], ["127.0.0.1:x"], ["127.0.0.1:70000"]])
def test_invalid_addresses_raise_config_error(addresses: list[str]) -> None:
    with pytest.raises(ConfigError):
        AsyncClient.from_addresses(addresses)


@pytest.mark.parametrize("given", ["cluster.yaml", ["127.0.0.1:7501"]])
@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_constructor_error_suggests_local_and_from_env(kind: Any, given: Any) -> None:
    with pytest.raises(LocalProtocolError, match=rf"client with {kind.__name__}\.local\(.*\.from_env\(\)"):
        kind(given)


def test_calls_time_out_in_deadline_order() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        deadlines = Deadlines(loop)
        now = loop.time()
        conn = Connection(ScriptedNode("n1"), ConnectionBounds(), max_frame_bytes=1, label="")
        late, soon, answered = (deadlines.register_call(conn, now + wait, 1) for wait in (0.5, 0.01, 0.01))
        answered(None, "an answer")
        await async_until(soon.future.done)
        assert soon.future.result() is SILENT
        assert not late.future.done()
        assert answered.future.result() == "an answer"
        await async_until(late.future.done)
        assert loop.time() >= now + 0.5
        late(None, "too late")
        assert late.future.result() is SILENT
        left = deadlines.register_call(conn, now + 100, 1)
        deadlines.close()
        assert left.future.result() is SILENT

    asyncio.run(main())
