"""The list of transactions: its search results, its notes, its address and its keyboard use."""

import asyncio
from collections.abc import Iterator
from typing import Final

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import ABORT, COMMIT, AsyncClient, TxId
from tests.node.http.dashboard.site import PAYMENT, Site
from tests.support.browser import Browser
from tests.support.shell import Shell

REAL_TIME = True
pytestmark = pytest.mark.slow("starts a cluster and a browser")

OLD_COUNT: Final = 5_100
OLDEST: Final = TxId.new(TxId.new().ms - 60_000)
ROWS: Final = "document.querySelectorAll('#list tbody tr').length"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster with more transactions than one search scans."""
    with Site(tmp_path_factory.mktemp("site"), nodes=1) as made:
        made.start("alice", "bob")
        made.client.decide(OLDEST, ABORT, reason="the oldest")
        asyncio.run(fill_ledger(made))
        yield made


async def fill_ledger(site: Site) -> None:
    async with AsyncClient.from_config(site.config) as client:
        for _ in range(OLD_COUNT // 100):
            await asyncio.gather(*(client.decide(TxId.new(OLDEST.ms + 1), COMMIT) for _ in range(100)))


def search(page: Browser, text: str) -> str:
    """Type a search, wait for its end, and return the rows and the notes."""
    page.type("#text", text)
    page.wait_for_text("#list-state", "As of")
    return page.text("#list") + page.text("#list-end")


def test_key_of_submit_is_found_like_in_command(page: Browser, site: Site) -> None:
    page.open(site.url)
    for key in ("rent", " Padded ", "k" * 300):
        site.client.submit(PAYMENT, key=key, wait="completed")
        (submit,) = Shell(site.config).json("txn", "why", "--key", key)["submits"]
        found = search(page, key)
        assert f"{submit['txid']}committed" in found
        assert f"alice, bobkey {key}" in found
    page.choose("#kind", "aborted")
    assert "None found" not in page.wait_for_text("#list-end", "The filter “aborted” hides 1 transaction")


def test_participant_that_refused_is_named_and_found(page: Browser, site: Site) -> None:
    txid = site.client.submit({"alice": -5000, "bob": 5000}).txid
    page.open(site.url).wait_for_text("#list", "alice: insufficient funds")
    assert str(txid) in search(page, "alice")


def test_search_and_filter_survive_reload_and_back(page: Browser, site: Site) -> None:
    search(page.open(site.url), "the old")
    page.choose("#kind", "aborted")
    assert page.value("location.search") == "?search=the+old&show=aborted"
    page.value("window.isOld = true; location.reload()")
    page.until("!window.isOld")
    page.wait_for_text("#list", str(OLDEST))
    form = "[document.querySelector('#text').value, document.querySelector('#kind').value].join()"
    assert page.value(form) == "the old,aborted"
    for expected in ("the old,", ","):
        page.value("history.back()")
        page.until(f"{form} === {expected!r}")


def test_empty_list_says_why(page: Browser, site: Site, tmp_path_factory: pytest.TempPathFactory) -> None:
    with Site(tmp_path_factory.mktemp("commits"), nodes=1) as other:
        other.start()
        other.client.decide(TxId.new(), COMMIT, ["absent"])
        page.open(f"{other.url}/?show=aborted").wait_for_text("#list-end", "The ledger has no aborted transactions")
        page.choose("#kind", "waiting")
        page.wait_for_text("#list", "waits for absent")
        for text in ("zzz", "state"):
            assert search(page, text).startswith("None found. Searched all 1 waiting transaction ")
    assert f"{OLDEST}aborted" in search(page.open(site.url), str(OLDEST))


def test_backticks_are_shown_as_typed(page: Browser, site: Site) -> None:
    keyed = site.client.submit(PAYMENT, key="a `b` c").txid
    refused = site.client.decide(TxId.new(), ABORT, reason="no `such` row").txid
    assert f"{keyed}committed" in search(page.open(site.url), "a `b` c")
    assert "key a `b` c" in page.text("#list")
    page.open(f"{site.url}/#{refused}").wait_for_text("#one-answer", "no `such` row")
    page.wait_for_text("#list", "no `such` row")


def test_typing_starts_one_scan_and_shows_its_progress(page: Browser, site: Site) -> None:
    page.open(site.url).until(ROWS)
    page.value(
        "window.states = []; const state = document.querySelector('#list-state');"
        "new MutationObserver(() => states.push(state.textContent)).observe(state, {childList: true})"
    )
    # One script types all letters, so that a busy machine causes no pause between them.
    page.value(
        "const text = document.querySelector('#text');"
        "for (const letter of 'the oldest') { text.value += letter; text.dispatchEvent(new Event('input')); }"
    )
    assert page.text("#list") == ""
    page.wait_for_text("#list-end", "None found. Searched the newest 5,000 decided transactions")
    assert "Searching … 2,000 transactions so far." in page.value("states")
    texts = {each.partition("text=")[2].partition("&")[0] for each in page.requests if "/v1/search" in each}
    assert texts == {"", "the+oldest"}
    page.click("#more")
    page.wait_for_text("#list", str(OLDEST))


def test_enter_on_txid_does_not_wait_for_scan(page: Browser, site: Site) -> None:
    page.open(site.url)
    page.value("{ const send = fetch; fetch = (url, o) => /search/.test(url) ? new Promise(() => {}) : send(url, o); }")
    page.type("#text", str(OLDEST))
    page.press("Enter")
    page.wait_for_text("#one-answer", "the oldest")
    assert "Searching" in page.text("#list-state")


def test_back_does_not_reopen_closed_dialog(page: Browser, site: Site) -> None:
    page.open(site.url).choose("#kind", "aborted")
    page.wait_for_text("#list", str(OLDEST))
    for close in (lambda: page.value("history.back()"), lambda: page.press("Escape")):
        page.click("#list button")
        page.wait_for_text("#one-answer", "Aborted")
        close()
        page.until("!document.querySelector('#one').open && !location.hash")
        assert page.value("location.search") == "?show=aborted"
    page.value("history.back()")
    page.until("location.search === ''")
    assert not page.value("document.querySelector('#one').open")


def test_show_more_moves_focus_to_first_new_row(page: Browser, site: Site) -> None:
    page.open(site.url).wait_for_text("#more", "Show more")
    page.value("document.querySelector('#more').focus()")
    page.press("Enter")
    page.until(f"{ROWS} === 62")
    page.until("document.activeElement === document.querySelectorAll('#list button')[12]")
    page.wait_for_text("#list-state", "Paused while you use the list with the keyboard")
