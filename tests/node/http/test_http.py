"""The HTTP port: operations as JSON, health checks, metrics and rejected requests."""

import asyncio
import json
import os
import re
import shutil
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.pages import block
from tests.support.until import async_until

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

import httpx
from prometheus_client.parser import text_string_to_metric_families

from raftcoord import limits
from raftcoord.api.operations import OPERATIONS
from raftcoord.config import Address
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.version import CAUSES, RaiseVersion
from raftcoord.errors import ConfigError, Overloaded
from raftcoord.limits import NodeBounds
from raftcoord.node.http import app, guard, metrics
from raftcoord.node.http.cluster import CLUSTER_OPERATIONS, ClusterNodes
from raftcoord.node.http.port import HttpPort
from raftcoord.rpc.codes import RpcError
from raftcoord.tls.principals import Role
from raftcoord.types import State, TxId, Verdict
from tests.node.http.http_port import PATIENCE_S, served_over_http
from tests.node.world import NO, SILENCE, YES, Bank, new_txid

REAL_TIME = True

JSON = {"Content-Type": "application/json"}
SERVED = [operation for operation in OPERATIONS if operation.method_for(Role.OPERATOR)]


async def test_transaction_is_decided_once() -> None:
    async with served_over_http() as world:
        txid = new_txid()
        first = await world.post("decide", txid=str(txid), verdict="COMMIT", branches=["a"])
        assert first.status_code == 200
        assert first.json()["txid"] == str(txid)
        assert first.json()["state"] == "COMMITTED"
        assert (await world.post("resolve", txid=str(txid))).json() == first.json()
        assert (await world.http.get("/v1/status", params={"txid": str(txid)})).json() == first.json()
        row = (await world.http.get("/v1/show", params={"txid": str(txid)})).json()
        assert (row["state"], row["outstanding"]) == ("COMMITTED", ["a"])
        assert (await world.http.get("/v1/txns", params={"state": "open", "limit": 5})).json()["rows"] == [row]
        assert (await world.post("complete", txid=str(txid))).json() is True
        again = await world.post("decide", txid=str(txid), verdict="COMMIT", branches=["b"])
        assert (again.status_code, again.json()["error"]) == (409, "txid_used")


async def test_http_caller_waits_for_joined_service() -> None:
    async with served_over_http() as world:
        world.served.node.sessions.add_resources(["stock"])
        txid, key = str(new_txid()), (await world.post("ticket_key")).json()["key"]
        assert key not in (await world.post("node")).text
        assert (await world.post("alive", txids=[txid])).json() is True
        await world.post("decide", txid=txid, verdict="COMMIT", branches=["stock"])
        late = await world.post("finish", txid=txid, participants=["stock"], timeout_ms=100)
        assert (late.status_code, late.json()["error"]) == (503, "unavailable")
        assert samples((await world.http.get("/metrics")).text, "raftcoord_outstanding_branches")["stock"] == 1
        why = (await world.http.get("/v1/why", params={"txid": txid})).json()
        assert "the service's resolver" in why["why"]
        assert "the caller waits for the resolver of stock" in [each["text"] for each in why["timeline"]]
        waiting = asyncio.create_task(world.post("finish", txid=txid, participants=["stock"]))
        while not (polled := (await world.post("poll_outcomes", branch="stock", done=[])).json()):
            assert not waiting.done()
        assert polled[0] == {"txid": txid, "verdict": "COMMIT"}
        await world.post("complete", txid=txid)
        assert (await waiting).json() is True


async def test_aborted_submit_returns_200() -> None:
    async with served_over_http() as world:
        await Bank("a").join(world.served)
        await Bank("b", prepare=NO).join(world.served)
        txid = str(new_txid())
        done = await world.post("submit", txid=txid, payloads={"a": {"pay": 5}})
        assert done.json()["state"] == "COMMITTED"
        assert (await world.post("submit", txid=txid, payloads={"a": {"pay": 5}})).json() == done.json()
        assert (await world.post("submit", txid=txid, payloads={"a": {"pay": 6}})).status_code == 409
        refused = await world.post("submit", txid=str(new_txid()), payloads={"a": 1, "b": 2})
        assert refused.status_code == 200
        found = refused.json()
        assert (found["state"], found["branch"], found["cause"], found["code"]) == ("ABORTED", "b", "voted-no", None)


async def test_branches_is_synonym_of_payloads() -> None:
    async with served_over_http() as world:
        await Bank("a").join(world.served)
        txid = str(new_txid())
        done = (await world.post("submit", txid=txid, branches={"a": 5})).json()
        assert done["state"] == "COMMITTED"
        assert (await world.post("submit", txid=txid, payloads={"a": 5})).json() == done


@pytest.mark.skipif(not shutil.which("curl"), reason="NOT TESTED: curl is missing")
async def test_curl_examples_run_as_written(tmp_path: Path) -> None:
    read, submit, watch = map(block, ("sh read over http", "sh submit with a key", "sh watch outcomes"))
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "no_proxy": "*"}
    async with served_over_http() as world, asyncio.timeout(PATIENCE_S):

        async def paste(commands: str) -> asyncio.subprocess.Process:
            script = re.sub(r"localhost:760\d", f"127.0.0.1:{world.port.port}", commands)
            return await asyncio.create_subprocess_shell(script, stdout=asyncio.subprocess.PIPE, env=env, cwd=tmp_path)

        world.served.clock.ms = TxId.new().ms + PATIENCE_S * 1000  # frozen, and the txid must not be ahead of it
        for name in ("bank-a", "bank-b"):
            await Bank(name).join(world.served)
        watcher = await paste(f"exec {watch}")
        try:
            await async_until(world.watchers, "curl follows the outcomes")
            shown, _ = await (await paste(f"set -e\n{read}{submit}")).communicate()
            assert (shown.count(b'"COMMITTED"'), b'"error"' in shown) == (1, False), shown
            assert watcher.stdout is not None
            await watcher.stdout.readuntil(b'"COMMITTED"')
        finally:
            watcher.kill()
            await watcher.communicate()


@pytest.mark.skipif(not shutil.which("curl"), reason="NOT TESTED: curl is missing")
async def test_curl_example_leaves_a_dead_node_and_stops_at_a_temporary_abort() -> None:
    async with served_over_http() as world, asyncio.timeout(PATIENCE_S):
        await Bank("bank-a").join(world.served)
        step = await Bank("bank-b", prepare=RpcError("overloaded", "too many requests")).join(world.served)
        world.served.node.sessions.remote_steps.add("bank-b")
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1") as dead:
            script = block("sh submit with a key")
            script = script.replace("localhost:7601", f"127.0.0.1:{dead.sockets[0].getsockname()[1]}")
            script = re.sub(r"localhost:760[23]\b", f"127.0.0.1:{world.port.port}", script)
            env = {**os.environ, "no_proxy": "*"}
            shell = await asyncio.create_subprocess_shell(script, stdout=asyncio.subprocess.PIPE, env=env)
            shown, _ = await shell.communicate()
        response, status = shown.rsplit(maxsplit=1)
        assert (status, json.loads(response)["outcome"]["state"]) == (b"503", "ABORTED")
        assert len({txid for method, txid in step.heard if method == "prepare"}) == 1


async def test_forgotten_txid_returns_410() -> None:
    """A client that took this for an ordinary refusal would retry with a new txid and pay twice."""
    async with served_over_http() as world:
        await Bank("a").join(world.served)
        txid = new_txid()
        world.log.append(AdvanceHorizon(txid.ms + 1))
        for operation, given in (("submit", {"payloads": {"a": 1}}), ("saga", {"steps": [{"a": 1}]})):
            refused = await world.post(operation, txid=str(txid), **given)
            assert (refused.status_code, refused.json()["error"]) == (410, "forgotten")


async def test_error_status_shows_whether_request_was_attempted() -> None:
    async with served_over_http() as world:
        txid = str(new_txid())
        world.served.consensus.refusing = Overloaded("the queue is full; try again")
        full = await world.post("decide", txid=txid, verdict="COMMIT")
        assert (full.status_code, full.json()["error"], full.headers["Retry-After"]) == (503, "overloaded", "1")
        world.served.consensus.refusing = None
        world.served.consensus.held = True
        unknown = await world.post("decide", txid=txid, verdict="COMMIT", timeout_ms=50)
        assert (unknown.status_code, unknown.json()["error"], unknown.json()["txid"]) == (504, "in_doubt", txid)


async def test_stalled_node_never_runs_refused_request() -> None:
    """The HTTP port has its own thread, so it can time out while the node is stalled, for example on its disk."""
    async with served_over_http(short_timeouts=True) as world:
        url = str(world.http.base_url.join("/v1/decide"))
        with ThreadPoolExecutor() as callers:

            def decide(txid: TxId) -> Future[httpx.Response]:
                given = {"txid": str(txid), "verdict": "COMMIT", "timeout_ms": 1}
                return callers.submit(lambda: httpx.post(url, json=given, timeout=PATIENCE_S))

            txid = new_txid()
            refused = decide(txid).result()  # until then the node's event loop stands still
            assert (refused.status_code, refused.json()["error"]) == (503, "unavailable")
            assert (await world.http.get("/v1/show", params={"txid": str(txid)})).json() is None

            world.served.consensus.held = True
            asked = decide(txid)
            await async_until(lambda: world.served.consensus.waiting)
            unknown = asked.result()
            assert (unknown.status_code, unknown.json()["error"], unknown.json()["txid"]) == (
                504,
                "in_doubt",
                str(txid),
            )


async def test_stopping_node_responds_to_pending_requests(caplog: pytest.LogCaptureFixture) -> None:
    async with served_over_http() as world:
        txid = str(new_txid())
        reading = asyncio.create_task(world.http.get("/v1/await", params={"txid": txid, "timeout_ms": 20_000}))
        await async_until(world.watchers)
        world.served.consensus.held = True
        deciding = asyncio.create_task(world.post("decide", txid=txid, verdict="COMMIT", timeout_ms=20_000))
        await async_until(lambda: world.served.consensus.waiting)
        await world.port.stop()
        assert ((await reading).status_code, (await reading).json()["error"]) == (503, "unavailable")
        assert ((await deciding).status_code, (await deciding).json()["error"]) == (504, "in_doubt")
    assert not [record for record in caplog.records if record.exc_info]


async def test_draining_node_answers_running_submits_and_refuses_new_ones() -> None:
    async with served_over_http() as world:
        bank = await Bank("bank", prepare=SILENCE).join(world.served)
        running = asyncio.create_task(world.post("submit", txid=str(new_txid()), payloads={"bank": 1}))
        await async_until(lambda: bank.silent)
        draining = asyncio.create_task(world.served.node.drain())
        await async_until(lambda: world.served.node.handlers.shutdown.has_begun)
        assert (await world.http.get("/readyz")).status_code == 503
        assert (await world.post("submit", txid=str(new_txid()), payloads={"bank": 1})).status_code == 503
        bank.speak(YES)
        assert (await running).json()["state"] == "COMMITTED"
        await draining


async def test_non_idempotent_timeout_returns_not_known(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first request may have broken the lock, and a retry would take it from the next holder."""
    async with served_over_http(short_timeouts=True) as world:
        world.served.consensus.held = True
        monkeypatch.setattr(app, "_DEFAULT_TIMEOUT_S", 1)  # the node must start the operation within this time
        silent = await world.post("break_lock", name="job", who="ann", why="its host is gone")
        assert (silent.status_code, silent.json()["error"], "Retry-After" in silent.headers) == (
            504,
            "not_known",
            False,
        )
        monkeypatch.setattr(app, "_DEFAULT_TIMEOUT_S", 20)
        breaking = asyncio.create_task(world.post("break_lock", name="job", who="ann", why="its host is gone"))
        await async_until(lambda: len(world.served.consensus.waiting) == 2)
        await world.port.stop()
        assert ((await breaking).status_code, (await breaking).json()["error"]) == (504, "not_known")


async def test_responses_are_not_cacheable() -> None:
    """A response without an explicit lifetime may be cached (RFC 9111 section 4.2.2), and UNDECIDED would go stale."""
    async with served_over_http() as world:
        paths = ("/v1/status?txid=" + str(new_txid()), "/v1/node", "/v1/nothing", "/readyz", "/livez", "/metrics")
        for path in paths:
            assert (await world.http.get(path)).headers["Cache-Control"] == "no-store", path
        assert (await world.http.get("/page.js")).headers["Cache-Control"] == "no-cache"


@pytest.mark.parametrize(
    ("operation", "body", "status", "said"),
    [
        ("decide", b"{", 400, "not JSON"),
        ("decide", b"[" * 60_000, 400, "not JSON"),
        ("decide", b"[1]", 400, "a JSON object"),
        ("decide", b'{"txid": 1, "txid": 2}', 400, "is given twice"),
        ("decide", b'{"txid": [%s0]}' % (b"[]," * limits.FRAME_ITEMS_MAX), 400, "send at most 65536 values"),
        ("decide", b'{%s"a": 1}' % (b'"":"",' * (limits.FRAME_ITEMS_MAX + 1)), 400, "send at most 65536 values"),
        ("decide", b'{"txid": "%s"}' % (rb"\",[" * limits.FRAME_ITEMS_MAX), 400, "needs verdict"),
        ("decide", b'{"txid": NaN}', 400, "not a JSON number"),
        ("decide", b"", 400, "decide needs txid, verdict"),
        ("decide", b'{"txid": "01", "verdict": "COMMIT"}', 400, "txid"),
        ("decide", b'{"txid": "0", "verdict": 1}', 400, 'give "COMMIT" or "ABORT"'),
        ("submit", b'{"payloads": {"a": 1}}', 400, "print(raftcoord.TxId.new())"),
        ("saga", b'{"steps": [{"a": 1}]}', 400, "print(raftcoord.TxId.new())"),
        ("submit", b'{"payloads": {"a": 1}, "branches": {"a": 2}}', 400, "'branches' and 'payloads' are synonyms"),
        ("resolve", b'{"txd": "0"}', 400, "did you mean 'txid'?"),
        ("submit", b'{"txid": "%s", "payloads": {}}' % str(new_txid()).encode(), 400, "participant"),
        ("resolve", b'{"txid": "%s"}' % (b"0" * (1 << 20)), 400, "txid"),
        ("resolve", b" " * (limits.CLIENT_FRAME_BYTES_MAX + 1), 413, "send at most"),
        ("close", b'{"branches": [null], "who": "ann", "why": "sold"}', 400, "a mapping from txids"),
        ("complete", b'{"txid": "%s", "branches": {}}' % str(new_txid()).encode(), 400, "a list of names"),
        ("txns", b'{"limit": 5.5}', 400, "must be a number"),
        ("complete", b'{"txid": "%s"}' % str(new_txid()).encode(), 409, "is not decided"),
        ("nothing", b"{}", 404, "there is no such operation"),
        ("status_of_branch", b"{}", 404, "there is no such operation"),
        ("act", b'{"what": "kill", "name": "n1"}', 404, "there is no such operation"),  # a held demo alone has it
    ],
)
async def test_bad_input_gets_short_error_and_changes_nothing(
    operation: str, body: bytes, status: int, said: str
) -> None:
    async with served_over_http() as world:
        answer = await world.http.post(f"/v1/{operation}", content=body, headers=JSON)
        assert answer.status_code == status
        assert said in answer.json()["message"]
        assert len(answer.json()["message"]) < 700
        assert world.served.consensus.proposed == []


async def test_duplicate_key_is_detected_in_large_object() -> None:
    async with served_over_http() as world:
        names = [f"{number:x}" for number in range(9_000)]
        refused = await world.http.get("/v1/node?" + "".join(f"{name}=1&" for name in [*names, names[-1]]))
        assert "is given twice" in refused.json()["message"]


async def test_integral_float_is_accepted_as_integer() -> None:
    """JSON has one kind of number, and some programs write 5 as 5.0."""
    async with served_over_http() as world:
        assert (await world.post("txns", limit=5.0)).json()["rows"] == []


async def test_query_list_uses_repeated_parameters() -> None:
    async with served_over_http() as world:
        for branches in (["a"], ["a", "b"]):
            found = await world.http.get("/v1/in_flight", params={"branches": branches})
            assert found.status_code == 200, found.text
        twice = await world.http.get("/v1/txns", params={"limit": [1, 2]})
        assert (twice.status_code, "is given twice" in twice.text) == (400, True)


async def test_wrong_method_returns_405_with_allow_header() -> None:
    async with served_over_http() as world:
        for path, allowed in (("/v1/decide", "POST"), ("/v1/status", "GET, POST")):
            refused = await world.http.request("DELETE", path)
            assert (refused.status_code, refused.headers["Allow"]) == (405, allowed)


async def test_cross_origin_requests_are_rejected() -> None:
    """A web page can post a form to any address, or point its own host name at this machine."""
    async with served_over_http() as world:
        body = json.dumps({"txid": str(new_txid()), "verdict": "COMMIT"})
        form = await world.http.post("/v1/decide", content=body, headers={"Content-Type": "text/plain"})
        assert form.status_code == 415
        for path in ("/v1/node", "/metrics", "/openapi.json"):
            assert (await world.http.get(path, headers={"Host": "evil.example"})).status_code == 421
        rebound = await world.http.post("/v1/decide", content=body, headers={"Host": "evil.example", **JSON})
        assert rebound.status_code == 421
        for host in (
            "a{b.evil.example",
            "evil.example:99999",
            "[::1",
            "127.0.0.1.evil.example",
            "localhost@evil.example",
        ):
            odd = await world.http.post("/v1/decide", content=body, headers={"Host": host, **JSON})
            assert odd.status_code == 421, host
        for host in ("LOCALHOST", "localhost:7601", "127.0.0.2:1", "[::1]", "[::1]:7601"):
            assert (await world.http.get("/v1/node", headers={"Host": host})).status_code == 200
        assert (await world.http.get("/v1/decide")).status_code == 405
        for site in ("cross-site", "same-site"):  # other ports of this machine are of the same site
            for path in ("/v1/node", "/v1/search", "/metrics", "/readyz", "/livez", "/page.js", "/"):
                image = {"Sec-Fetch-Site": site, "Sec-Fetch-Dest": "image"}
                assert (await world.http.get(path, headers=image)).status_code == 403
            link = {"Sec-Fetch-Site": site, "Sec-Fetch-Dest": "document"}
            assert (await world.http.get("/", headers=link)).status_code == 200
            assert (await world.http.get("/v1/node", headers=link)).status_code == 403
        assert world.served.consensus.proposed == []


async def test_readyz_requires_up_to_date_node() -> None:
    async with served_over_http() as world:
        assert (await world.http.get("/livez")).status_code == 200
        assert (await world.http.get("/readyz")).status_code == 200
    async with served_over_http(short_timeouts=True) as world:
        world.served.consensus.held = True
        assert (await world.http.get("/readyz")).status_code == 503
        assert (await world.http.get("/livez")).status_code == 200


async def test_every_operation_is_served_and_described() -> None:
    async with served_over_http() as world:
        described = (await world.http.get("/openapi.json")).json()["paths"]
        assert set(described) == {f"/v1/{operation.name}" for operation in (*SERVED, *CLUSTER_OPERATIONS)}
        for operation in SERVED:
            about = described[f"/v1/{operation.name}"]
            assert ("get" in about) is operation.reads
            body = about["post"]["requestBody"]["content"]["application/json"]["schema"]
            extra_names = (
                ["key", "created_ms", "attempts", "references"] if operation.name in ("submit", "saga") else []
            )
            assert list(body["properties"]) == [*operation.names, *extra_names]
            answer = await world.post(operation.name, **({"txid": str(new_txid())} if extra_names else {}))
            if body["required"]:
                assert answer.status_code == 400
                assert answer.json()["message"].split(";")[0] == f"{operation.name} needs {', '.join(body['required'])}"
            else:
                assert answer.status_code == 200, answer.text


async def test_participant_problems_appear_in_cluster_and_metrics() -> None:
    async with served_over_http() as world:
        till = await Bank("till").join(world.served)
        await till.ask("report", "till", "a" * 32, "disk full", 7_000)
        (problem,) = (await world.http.get("/v1/cluster")).json()["problems"]
        assert (problem["kind"], problem["branches"]) == ("unreachable", ["till"])
        assert problem["what"] == "The participant has had no access to the database of till for 7 s."
        text = (await world.http.get("/metrics")).text
        assert 'raftcoord_branch_problem{branch="till",problem="unreachable"} 1.0' in text
        assert 'raftcoord_branch_problem{branch="till",problem="not_connected"} 0.0' in text


async def test_cluster_endpoint_aggregates_all_nodes() -> None:
    async with served_over_http() as world:
        await Bank("a", prepare=NO).join(world.served)
        txid = new_txid()
        await world.post("submit", txid=str(txid), payloads={"a": 1})
        why = (await world.http.get("/v1/why", params={"txid": str(txid)})).json()
        assert (why["state"], "a: sold out" in why["why"]) == ("ABORTED", True)
        assert next(moment["text"] for moment in why["timeline"] if moment["node"] == "n1").startswith(
            "submitted, for a; by "
        )
        nodes = (await world.http.get("/v1/cluster")).json()
        assert (nodes["leader"], nodes["pages"]) == ("n1", {"n2": "127.0.0.1:7602"})
        assert [node["aborted"] for node in nodes["nodes"].values()] == [1, 1]
        assert (await world.http.get("/v1/why", params={"txid": "x"})).status_code == 400


async def test_waiting_transactions_are_explained_and_searchable() -> None:
    async with served_over_http() as world:
        decided = []
        for number in range(3):
            decided.append(new_txid())
            await world.post("decide", txid=str(decided[-1]), verdict="COMMIT", branches=["bank-a", f"x{number}"])
        waiting = (await world.http.get("/v1/waiting")).json()
        assert [row["txid"] for row in waiting["rows"]] == list(map(str, decided))
        first = waiting["branches"][0]
        assert (first["branch"], first["count"], first["txid"]) == ("bank-a", 3, str(decided[0]))
        assert "bank-a has not acknowledged" in first["why"]
        assert "Start it" in first["why"]
        found = (await world.http.get("/v1/search", params={"text": "X1"})).json()
        assert [row["txid"] for row in found["rows"]] == [str(decided[1])]
        assert (found["looked"], found["all"]) == (3, True)
        assert (await world.http.get("/v1/search", params={"text": "x" * 256})).status_code == 400


async def test_dashboard_loads_only_local_resources() -> None:
    async with served_over_http() as world:
        page = await world.http.get("/")
        assert page.headers["Content-Type"].startswith("text/html")
        assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        links = re.findall(r'(?:src|href)="([^"]*)"', page.text)
        scripts = ["/address.js", "/dashboard.js", "/explanation.js", "/page.js", "/plots.js", "/transactions.js"]
        assert sorted(links) == sorted(["/dashboard.css", *scripts, "data:,"])
        for link in scripts:
            script = await world.http.get(link)
            assert script.headers["Content-Type"].startswith("text/javascript")
            assert "HTML" not in re.sub("//.*", "", script.text)
        assert (await world.http.get("/", headers={"Host": "evil.example"})).status_code == 421


async def test_metrics_match_transactions_that_ran() -> None:
    async with served_over_http() as world:
        await Bank("a").join(world.served)
        stuck = await Bank("b", commit=SILENCE).join(world.served)
        for payloads in ({"a": 1}, {"a": 1}, {"a": 1, "b": 2}):
            txid = new_txid()
            await world.post("submit", txid=str(txid), payloads=payloads)
        await world.post("decide", txid=str(new_txid()), verdict="ABORT")
        await world.post("resolve", txid="nonsense")
        await world.post("submit", txid=str(new_txid()), payloads={})
        await stuck.hears("commit", txid)
        await async_until(lambda: world.served.consensus.ledger.open_count == 1)
        text = (await world.http.get("/metrics")).text
        stuck.speak(True)
    measured = {
        (sample.name, *sorted(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert measured["raftcoord_decisions_total", "COMMIT"] == 3
    assert measured["raftcoord_decisions_total", "ABORT"] == 1
    assert measured["raftcoord_open_transactions",] == 1
    assert measured["raftcoord_transaction_seconds_count", "COMMITTED"] == 3
    assert measured["raftcoord_vote_seconds_count", "a"] == 3
    assert measured["raftcoord_vote_seconds_count", "b"] == 1
    assert measured["raftcoord_peer_up", "n2"] == 1
    assert measured["raftcoord_is_leader",] == 1


@pytest.mark.parametrize("leads", [False, True])
async def test_metrics_show_no_leader_while_a_followers_disk_hangs(leads: bool) -> None:
    """RaftcoordNoLeader must fire if all disks hang, although each node still names its last leader."""
    async with served_over_http() as world:
        node = world.served.consensus
        if not leads:
            world.log.leader = next(other for other in world.log.nodes if other is not node)
        assert "raftcoord_has_leader 1.0" in (await world.http.get("/metrics")).text
        node.disk_hang_s = 6.0
        assert f"raftcoord_has_leader {float(leads)}" in (await world.http.get("/metrics")).text


def samples(text: str, name: str) -> dict[str, float]:
    """Return the samples of that name, by the value of their only label."""
    found = re.findall(rf'^{name}{{\w+="(\w+)"}} (.*)$', text, re.MULTILINE)
    return {label: float(value) for label, value in found}


async def test_abort_cause_appears_in_response_and_metrics() -> None:
    async with served_over_http() as world:
        world.log.append(RaiseVersion(CAUSES))
        txid, why = str(new_txid()), {"cause": "voted-no", "branch": "card", "code": "declined"}
        decided = await world.post("decide", txid=txid, verdict="ABORT", reason="try again later", **why)
        for answer in (decided, await world.post("status", txid=txid), await world.post("show", txid=txid)):
            assert why.items() <= answer.json().items()
        text = (await world.http.get("/metrics")).text
        assert 'raftcoord_branch_aborts_total{branch="card",cause="voted_no",code="declined"} 1.0' in text
        assert (await world.post("decide", txid=txid, verdict="COMMIT", code="declined")).json()[
            "error"
        ] == "bad_request"


async def test_call_returns_participant_result() -> None:
    async with served_over_http() as world:
        await Bank("a", prepare=[1, "", {"id": 7}]).join(world.served)
        given = {"participant": "a", "payload": 1, "held_ms": 60_000, "timeout_ms": 60_000}
        assert (await world.post("call", txid=str(new_txid()), **given)).json()["result"] == {"id": 7}


async def test_aborts_are_counted_by_their_cause() -> None:
    async with served_over_http() as world:
        deaf = await Bank("deaf", prepare=SILENCE).join(world.served)
        await Bank("no", prepare=NO).join(world.served)

        async def submit(
            *banks: str, timeout_ms: int = 60_000, **given: Any
        ) -> tuple[str, asyncio.Task[httpx.Response]]:
            txid = new_txid()
            payloads = dict.fromkeys(banks, 1)
            request = world.post("submit", txid=str(txid), payloads=payloads, timeout_ms=timeout_ms, **given)
            task = asyncio.create_task(request)
            if "deaf" in banks and timeout_ms == 60_000:
                await deaf.hears("prepare", txid)
            return str(txid), task

        for bank, timeout_ms in (("no", 60_000), ("no", 60_000), ("deaf", 100), ("nobody", 100)):
            await (await submit(bank, timeout_ms=timeout_ms))[1]
        asked, task = await submit("deaf", locks=["order:1"])
        assert (await (await submit("no", timeout_ms=100, locks=["order:1"]))[1]).json()["state"] == "ABORTED"
        await world.post("resolve", txid=asked)
        deaf.speak([1, ""])
        await task
        txid, task = await submit("deaf", timeout_ms=1_000)  # the node waits for it to return while time remains
        await deaf.hears("prepare", TxId.parse(txid))
        deaf.leave()
        await task
        text = (await world.http.get("/metrics")).text
    assert samples(text, "raftcoord_aborts_total") == {
        "voted_no": 2,
        "no_answer": 1,
        "not_connected": 1,
        "locks": 1,
        "decided_elsewhere": 1,
        "connection_lost": 1,
    }


async def test_process_stall_loses_no_metric_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OBSERVER_SLOW_MS", 0)  # every event counts as slow, as during a pause
    monkeypatch.setattr(limits, "OBSERVER_REST", 10**9)
    async with served_over_http() as world:
        await Bank("no", prepare=NO).join(world.served)
        for _ in range(3):
            await world.post("submit", txid=str(new_txid()), payloads={"no": 1})
        text = (await world.http.get("/metrics")).text
    assert samples(text, "raftcoord_aborts_total")["voted_no"] == 3


async def test_metrics_report_open_ages_and_queue_lengths() -> None:
    async with served_over_http() as world:
        stuck = await Bank("a", commit=SILENCE).join(world.served)
        for _ in range(3):
            await world.post("submit", txid=str(txid := new_txid()), payloads={"a": 1})
            await stuck.hears("commit", txid)
            world.served.clock.ms += 30_000
        text = (await world.http.get("/metrics")).text
    assert samples(text, "raftcoord_open_aged_transactions") == {"10": 3, "60": 2, "600": 0, "3600": 0}
    used, most = samples(text, "raftcoord_queue_length"), samples(text, "raftcoord_queue_length_max")
    assert (
        list(used)
        == list(most)
        == ["transactions", "proposals", "deliveries", "acknowledgements", "watchers", "handoffs", "http"]
    )
    assert used["deliveries"] == 3
    assert most["deliveries"] == NodeBounds().deliveries_pending_max


async def test_every_postponed_delivery_is_counted() -> None:
    async with served_over_http() as world:
        full, txid = await Bank("a", commit=RpcError("internal", "the disk is full")).join(world.served), new_txid()
        await world.post("submit", txid=str(txid), payloads={"a": 1})
        await full.hears("commit", txid, times=3)
        text = (await world.http.get("/metrics")).text
    (count,) = re.findall(r"^raftcoord_postponed_outcomes_total (.*)$", text, re.MULTILINE)
    assert float(count) >= 2


async def test_participants_over_limit_share_one_label(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "METRICS_PARTICIPANTS_MAX", 2)
    async with served_over_http() as world:
        for name in ("a", "b", "c", "d"):
            await Bank(name).join(world.served)
            await world.post("submit", txid=str(new_txid()), payloads={name: 1})
        text = (await world.http.get("/metrics")).text
    assert text.count("raftcoord_vote_seconds_count{") == 3
    assert 'raftcoord_vote_seconds_count{participant="others"} 2.0' in text


def test_metrics_drop_oldest_start_time_at_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that is not confirmed in time never produces a Decided event."""
    monkeypatch.setattr(metrics, "START_TIMES_MAX", 2)
    begun, now = metrics.StartTimes(lambda: now), 1.0
    for what in "abc":
        begun.begin(what)
    now = 3.0
    assert [begun.end(what) for what in "abcc"] == [None, 2.0, 2.0, None]


async def test_silent_and_excess_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_PATIENCE_MS", 50)
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 3)
    async with served_over_http() as world:
        port = world.http.base_url.port
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(6)]
        for reader, writer in silent:
            assert await reader.read() == b""
            writer.close()
        # From here on, only the wait for a body is short. A client on a busy machine needs time to send its head.
        monkeypatch.setattr(guard, "limits", SimpleNamespace(**vars(limits)))
        monkeypatch.setattr(limits, "HTTP_PATIENCE_MS", 1000 * PATIENCE_S)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"POST /v1/resolve HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n")
        writer.write(b"Content-Length: 100\r\n\r\n{")
        assert b" 408 " in await reader.readline()
        writer.close()
        assert (await world.http.get("/livez")).status_code == 200


async def test_port_in_use_raises_config_error() -> None:
    async with served_over_http() as world:
        port = world.http.base_url.port
        assert port is not None
        with pytest.raises(ConfigError, match=f"HTTP port 127.0.0.1:{port} cannot be opened: Address already in use"):
            HttpPort(Address("127.0.0.1", port), world.served.node, ClusterNodes("test", [], {}))


def test_state_and_verdict_names_are_stable() -> None:
    assert [state.name for state in State] == ["ABORTED", "COMMITTED", "UNDECIDED", "FORGOTTEN"]
    assert [verdict.name for verdict in Verdict] == ["ABORT", "COMMIT"]


async def test_saga_steps_must_be_a_list() -> None:
    async with served_over_http() as world:
        refused = await world.post("saga", txid=str(new_txid()), steps={"a": 1, "b": 2})
        assert (refused.status_code, "an object has no order" in refused.json()["message"]) == (400, True)
        steps = [{"a": 1}, {"b": 2}]
        done = await world.post("saga", txid=str(new_txid()), steps=steps, timeout_ms=200)
        assert (done.json()["state"], done.json()["branch"]) == ("ABORTED", "a")
