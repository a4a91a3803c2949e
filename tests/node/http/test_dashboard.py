"""The dashboard in a real browser, if one is installed."""

import asyncio
import threading

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import txid_for
from raftcoord.api.key_txids import compute_key_digest
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.key_times import KeyGap
from raftcoord.core.tables.version import NEWEST
from tests.node.http.http_port import served_over_http
from tests.node.local_consensus import CLUSTER
from tests.node.world import NOW_MS, Bank, new_txid
from tests.support.browser import CHROMIUM, Browser, browser
from tests.support.memory_store import fields

REAL_TIME = True

HOSTILE = "<img src=x onerror=document.title='taken'><b id=taken>the account is empty</b>"


@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the dashboard needs Chromium")
@pytest.mark.part("rest")  # needs Chromium
async def test_dashboard_shows_problems_and_escapes_text() -> None:
    async with served_over_http() as world:
        txid = str(new_txid())
        await world.post("decide", txid=str(new_txid()), verdict="ABORT", reason=HOSTILE)
        await world.post("decide", txid=txid, verdict="COMMIT", branches=["bank-a"])
        await world.post("report_damage", txid=txid, branch="bank-a", what=f"run `{HOSTILE}`")
        await asyncio.to_thread(look, str(world.http.base_url), txid)
        assert (await world.http.get("/v1/damages")).json()["shown"][0]["acknowledged_by"] == "anna"


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the dashboard needs Chromium")
async def test_dashboard_shows_participant_problem_until_cleared() -> None:
    async with served_over_http() as world:
        till = await Bank("till").join(world.served)
        looking = asyncio.create_task(asyncio.to_thread(look_for_trouble, str(world.http.base_url)))
        while not looking.done():
            await till.ask("report", "till", "a" * 32, "" if SEEN.is_set() else HOSTILE)
            await asyncio.wait([looking], timeout=0.2)
        await looking


@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the dashboard needs Chromium")
@pytest.mark.part("rest")  # needs Chromium
async def test_idle_latency_plot_has_labels_in_its_own_colours() -> None:
    async with served_over_http() as world:
        await asyncio.to_thread(check_idle_plots, str(world.http.base_url))


@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the dashboard needs Chromium")
@pytest.mark.part("rest")  # needs Chromium
@pytest.mark.slow("starts a browser")
async def test_search_finds_a_submit_by_its_key() -> None:
    async with served_over_http() as world:
        gap = KeyGap("upgrade", 1)
        for consensus in world.log.nodes:
            consensus.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, key_gap=gap))
        for key in ("paid & open", "running"):
            digest = compute_key_digest(key).hex()
            bound = await world.post("bind_key", digest=digest, timeout_ms=60_000, created_ms=NOW_MS)
            assert bound.is_success, bound.text
        await world.post("decide", txid=str(txid_for("paid & open", NOW_MS)), verdict="COMMIT", branches=["bank-a"])
        await asyncio.to_thread(search_keys, str(world.http.base_url))


def search_keys(address: str) -> None:
    def search(key: str, expected: str) -> str:
        page.value("document.querySelector('#text').select()")
        page.call("Input.insertText", text=key)
        shown = "document.querySelector('#list').textContent + document.querySelector('#list-end').textContent"
        page.until(f"({shown}).includes({expected!r})")
        return str(page.value(shown))

    with browser() as started:
        page = started.open(address)
        found = search("paid & open", "key paid & open")
        assert f"{txid_for('paid & open', NOW_MS)}committed" in found
        assert "waits for bank-a" in found
        assert "may lack" not in found
        assert f"{txid_for('running', NOW_MS)}undecided" in search("running", "key running")
        assert "a match may exist" in search("earlier", "The ledger may lack")
        assert page.errors == []


def check_idle_plots(address: str) -> None:
    with browser() as started:
        for dark in (False, True):
            page = started.open(address, dark=dark)
            page.until("document.querySelector('#rate-now').textContent === 'now 0 committed, 0 aborted'")
            labels = page.value(
                "Object.fromEntries([...document.querySelectorAll('#rate text, #time text')]"
                ".map(text => [text.textContent, {colour: getComputedStyle(text).fill, y: text.getBBox().y}]))"
            )
            assert {"p50", "p99"} <= labels.keys()
            assert labels["p50"]["y"] - labels["p99"]["y"] >= 11  # the font's size
            lines = page.value("[...document.querySelectorAll('.line')].map(line => getComputedStyle(line).stroke)")
            assert lines == [labels[name]["colour"] for name in ("committed", "aborted", "p50", "p99")]
            assert len(set(lines)) == 4
            assert page.errors == []


SEEN = threading.Event()
"""The page shows the trouble."""


def look_for_trouble(address: str) -> None:
    with browser() as started:
        page = started.open(address)
        page.until("document.querySelector('#needs-list').textContent.includes('no access to the database of till')")
        assert HOSTILE in page.value("document.querySelector('#needs-list').textContent")
        assert "unreachable" in page.value("document.querySelector('#parts').textContent")
        assert page.value("document.querySelector('#sentence').textContent") == "There are problems."
        SEEN.set()
        page.until("document.querySelector('#sentence').textContent === 'The cluster is healthy.'")
        assert page.errors == []


def look(address: str, txid: str) -> None:
    with browser() as started:
        page = started.open(f"{address}/#{txid}", width=375)
        page.until("document.querySelector('#one-answer').textContent.includes('cannot carry it out')")
        page.value("document.querySelector('#one').close()")
        page.until("document.querySelector('#needs-list').textContent.includes('bank-a is damaged')")
        page.until("document.querySelectorAll('#list tbody tr').length === 2")
        # By the clock of the nodes, which live in another year than the browser.
        page.until("document.querySelector('#parts td[data-name=\"longest wait\"]')?.textContent.endsWith(' ms')")
        text = page.value("document.body.textContent")
        assert text.count(HOSTILE) >= 2
        assert f"run `{HOSTILE}`" in page.text("#needs-list")
        assert page.value("document.querySelectorAll('img, #taken').length") == 0
        assert page.value("document.documentElement.scrollWidth") == 375
        acknowledge(page)
        page.until("document.querySelector('#needs').hidden")
        assert page.errors == []
        assert [each for each in page.requests if not each.startswith((address, "data:"))] == []


def acknowledge(page: Browser) -> None:
    """Operate the page with the keyboard only."""
    page.value(
        "[...document.querySelectorAll('#needs button')].find(each => each.textContent === 'Acknowledge').focus()"
    )
    for keys in ("\r", "anna", "\r"):
        if keys == "\r":
            for kind in ("keyDown", "keyUp"):
                page.call("Input.dispatchKeyEvent", type=kind, key="Enter", text="\r", windowsVirtualKeyCode=13)
        else:
            page.call("Input.insertText", text=keys)
