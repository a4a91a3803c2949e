"""A node's real responses match its OpenAPI document, and the document suits client generators."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from jsonschema import Draft202012Validator

from raftcoord import limits
from raftcoord.api.key_txids import txid_for
from raftcoord.api.operations import OPERATIONS
from raftcoord.config import Address
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.errors import Overloaded, Unavailable
from raftcoord.node.http import app, guard
from raftcoord.node.http.cluster import ClusterNodes
from raftcoord.node.http.openapi import build_openapi
from raftcoord.node.http.port import HttpPort
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal, Role
from tests.node.http.http_port import PATIENCE_S, World, served_over_http
from tests.node.local_consensus import Log
from tests.node.world import NO, NOW_MS, SILENCE, Bank, new_txid, serving
from tests.tls.world import CLUSTER

REAL_TIME = True


def walk(value: Any) -> Iterator[dict[str, Any]]:
    """Yield every object in a JSON value."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from walk(each)


def get_schema(body: dict[str, Any]) -> dict[str, Any]:
    return body["content"]["application/json"]["schema"]


class Caller:
    """Validates each response against the document, and each request that the node accepted."""

    def __init__(self, http: httpx.AsyncClient, document: dict[str, Any]) -> None:
        self.http = http
        self.document = document
        for schema in walk(document):
            if "properties" in schema:  # a generated client would drop a property that is not described
                schema["additionalProperties"] = False

    def validate(self, value: Any, body: dict[str, Any]) -> None:
        assert get_schema(body), "the body has no type"
        Draft202012Validator({**get_schema(body), "components": self.document["components"]}).validate(value)

    async def get_result(self, operation: str, **given: Any) -> Any:
        described = self.document["paths"][f"/v1/{operation}"]["post"]
        response = await self.http.post(f"/v1/{operation}", json=given)
        assert response.status_code == 200, response.text
        self.validate(given, described["requestBody"])
        self.validate(response.json(), described["responses"]["200"])
        return response.json()

    async def get_error(self, operation: str, **given: Any) -> tuple[int, str]:
        return self.read_error(await self.http.post(f"/v1/{operation}", json=given), operation)

    def read_error(self, response: httpx.Response, operation: str = "submit") -> tuple[int, str]:
        assert response.headers["Content-Type"] == "application/json"
        self.validate(response.json(), self.document["paths"][f"/v1/{operation}"]["post"]["responses"]["default"])
        return response.status_code, response.json()["error"]


@asynccontextmanager
async def described_node(*, short_timeouts: bool = False) -> AsyncIterator[tuple[World, Caller]]:
    async with served_over_http(short_timeouts=short_timeouts) as world:
        world.log.append(RaiseVersion(NEWEST))
        await Bank("yes", prepare=[1, "", {"id": 7}]).join(world.served)
        await Bank("no", prepare=NO).join(world.served)
        yield world, Caller(world.http, (await world.http.get("/openapi.json")).json())


def test_payload_is_free_form() -> None:
    assert build_openapi(OPERATIONS)["components"]["schemas"]["Payload"].keys() == {"description"}


def test_integers_have_64_bits() -> None:
    document = build_openapi(OPERATIONS)
    attempts = get_schema(document["paths"]["/v1/submit"]["post"]["requestBody"])["properties"].get("attempts")
    integers = [each for each in walk(document) if each.get("type") == "integer" and each != attempts]
    assert {each.get("format") for each in integers} == {"int64"}


def test_every_client_operation_has_result_type() -> None:
    document = build_openapi(each for each in OPERATIONS if Role.CLIENT in each.methods)
    assert [path for path, item in document["paths"].items() if not get_schema(item["post"]["responses"]["200"])] == []


@pytest.mark.parametrize("name", ["txid", "key"])
@pytest.mark.parametrize("operation", ["submit", "saga"])
async def test_outcomes_and_errors_of_submits_match(operation: str, name: str) -> None:
    def new_id() -> dict[str, Any]:
        return {name: str(new_txid())} | ({"created_ms": NOW_MS, "attempts": 2} if name == "key" else {})

    def work(**payloads: Any) -> dict[str, Any]:
        return {"payloads": payloads} if operation == "submit" else {"steps": [payloads]}

    async with described_node() as (world, caller):
        first = new_id()
        assert (await caller.get_result(operation, **first, **work(yes=[1, None])))["state"] == "COMMITTED"
        assert (await caller.get_result(operation, **new_id(), **work(no=1)))["cause"] == "voted-no"
        reused = "key_reused" if name == "key" else "txid_used"
        assert await caller.get_error(operation, **first, **work(yes=2)) == (409, reused)
        assert await caller.get_error(operation, **new_id(), **work()) == (400, "bad_request")
        world.log.append(AdvanceHorizon(NOW_MS + 1))
        assert await caller.get_error(operation, **new_id(), **work(yes=1)) == (410, "forgotten")


async def test_references_are_described() -> None:
    async with described_node() as (_, caller):
        given = {"steps": [{"yes": 1}, {"no": {}}], "references": {"/no/of": "yes.id"}}
        assert (await caller.get_result("saga", txid=str(new_txid()), **given))["cause"] == "voted-no"


async def test_results_of_queries_match() -> None:
    async with described_node() as (world, caller):
        txid = new_txid()
        assert await caller.get_result("show", txid=str(txid)) is None
        slow = await Bank("slow", prepare=SILENCE).join(world.served)
        submit = asyncio.create_task(caller.get_result("submit", txid=str(txid), payloads={"slow": 1}))
        await slow.hears("prepare", txid)
        assert (await caller.get_result("status", txid=str(txid)))["state"] == "UNDECIDED"
        assert (await caller.get_result("show", txid=str(txid)))["running"]
        slow.speak(NO)
        await submit
        for operation in ("status", "await", "resolve", "show"):
            assert (await caller.get_result(operation, txid=str(txid)))["state"] == "ABORTED"
        assert (await caller.get_result("txns"))["rows"]
        assert (await caller.get_result("watch", after=0))["outcomes"]


async def test_results_of_callers_own_transaction_match() -> None:
    async with described_node() as (_, caller):
        txid = str(new_txid())
        await caller.get_result("ticket_key")
        await caller.get_result("alive", txids=[txid])
        for name in ("yes", "no"):
            given = {"participant": name, "payload": 1, "held_ms": 60_000, "timeout_ms": 60_000}
            assert (await caller.get_result("call", txid=txid, **given))["kind"] == name.upper()
        await caller.get_result("decide", txid=txid, verdict="COMMIT", branches=["yes"])
        await caller.get_result("finish", txid=txid, participants=["yes"])
        await caller.get_result("complete", txid=txid)
        await caller.get_result("pause_commits", reader=txid, branches=[])


async def test_results_of_locks_match() -> None:
    async with described_node() as (_, caller):
        lease = "ab" * 16
        given = {"names": ["job"], "shared": False, "program": "shop", "flow": 1, "ttl_ms": 60_000}
        assert (await caller.get_result("lock", lease=lease, number=1, timeout_ms=60_000, **given))["state"] == "HELD"
        assert (await caller.get_result("locks"))["rows"]
        await caller.get_result("break_lock", name="job", who="ann", why="its host is gone")
        assert await caller.get_result("renew", lease=lease, below=2, numbers=[1])
        await caller.get_result("unlock", lease=lease, numbers=[1])


async def test_errors_of_invalid_requests_match(monkeypatch: pytest.MonkeyPatch) -> None:
    async with described_node() as (world, caller):
        responses = [
            await world.post("nothing"),
            await world.http.get("/v1/submit"),
            await world.post("complete", txid=str(new_txid())),
            await world.post("submit", txid=" " * limits.CLIENT_FRAME_BYTES_MAX),
            await world.http.post("/v1/submit", content=b"{}"),
            await world.http.post("/v1/submit", json={}, headers={"Host": "nodes"}),
        ]
        assert [caller.read_error(each)[0] for each in responses] == [404, 405, 409, 413, 415, 421]
        monkeypatch.setattr(guard, "limits", SimpleNamespace(**vars(limits) | {"HTTP_PATIENCE_MS": 1}))
        with closing(HTTPConnection("127.0.0.1", world.port.port, timeout=PATIENCE_S)) as unfinished:
            unfinished.request("POST", "/v1/submit", b"{", {"Content-Type": "application/json", "Content-Length": "2"})
            late = await asyncio.to_thread(unfinished.getresponse)
            response = httpx.Response(late.status, headers=late.getheaders(), content=late.read())
        assert caller.read_error(response) == (408, "bad_request")


async def test_errors_of_failing_node_match(monkeypatch: pytest.MonkeyPatch) -> None:
    async with described_node(short_timeouts=True) as (world, caller):
        decision = {"txid": str(new_txid()), "verdict": "COMMIT", "timeout_ms": 50}
        for error, code in ((Overloaded("the queue is full"), "overloaded"), (Unavailable("no leader"), "unavailable")):
            world.served.consensus.refusing = error
            assert await caller.get_error("decide", **decision) == (503, code)
        world.served.consensus.refusing = None
        world.served.consensus.held = True
        assert await caller.get_error("decide", **decision) == (504, "in_doubt")
        monkeypatch.setattr(app, "_DEFAULT_TIMEOUT_S", 1)
        assert await caller.get_error("break_lock", name="job", who="ann", why="it is gone") == (504, "not_known")
        monkeypatch.setattr(app, "parse_json_object", None)  # a bug
        assert await caller.get_error("submit") == (500, "internal")


async def test_temporary_errors_with_key_match() -> None:
    async with described_node() as (world, caller):
        given = {"created_ms": NOW_MS, "attempts": 1}
        assert await caller.get_error("submit", key="a", payloads={"absent": 1}, **given) == (503, "unavailable")
        slow = await Bank("slow", prepare=SILENCE).join(world.served)
        submit = asyncio.create_task(caller.get_error("submit", key="b", payloads={"slow": 1}, **given))
        await slow.hears("prepare", txid_for("b", NOW_MS))
        await world.port.stop()
        assert await submit == (504, "in_doubt")


async def test_bearer_scheme_and_its_errors_match(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path, CLUSTER)
    authority.issue(Principal.parse("node:n1"), hosts=["127.0.0.1"])
    token = Keyring(authority.issue_token(Principal.parse("observer:grafana"))).held.token
    context = ssl.create_default_context(cafile=tmp_path / "authorities.crt")
    async with serving(Log("n1"), certificates=tmp_path) as (served,):
        port = HttpPort(Address("127.0.0.1", 0), served.node, ClusterNodes(CLUSTER, (), {}), served.node._trust)
        port.start()
        try:
            url = f"https://127.0.0.1:{port.port}"
            async with httpx.AsyncClient(base_url=url, verify=context, timeout=PATIENCE_S) as http:
                http.headers["Authorization"] = f"Bearer {token}"
                caller = Caller(http, (await http.get("/openapi.json")).json())
                assert await caller.get_error("submit") == (403, "forbidden")
                del http.headers["Authorization"]
                assert await caller.get_error("submit") == (401, "not_trusted")
        finally:
            await port.stop()
    assert caller.document["components"]["securitySchemes"] == {"token": {"type": "http", "scheme": "bearer"}}
    assert {"token": []} in caller.document["security"]
