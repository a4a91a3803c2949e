"""While participants or nodes fail, the page names the cause, and marks old or missing data."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import TxId
from tests.node.http.dashboard.site import PAYMENT, Site
from tests.support.browser import Browser
from tests.support.until import until

REAL_TIME = True
pytestmark = pytest.mark.slow("kills processes, and waits for the page to refresh")


@pytest.fixture(scope="module")
def _shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("site"), nodes=3) as made:
        yield made


@pytest.fixture
def site(_shared_site: Site) -> Site:
    _shared_site.start("alice", "bob")
    until(lambda: not _shared_site.client.admin.transactions("open"))
    return _shared_site


def test_open_dialog_shows_that_transaction_has_finished(page: Browser, site: Site) -> None:
    txid = site.pay_and_lose_bob()
    page.open(f"{site.url}/#{txid}", width=390)
    page.wait_for_text("#one-answer", "not connected to any node. Start it")
    assert page.value(
        "(drawn => (box => box.x >= 0 && box.x + box.width <= drawn.viewBox.baseVal.width)"
        "(drawn.querySelector('.strong').getBBox()))(document.querySelector('#one-drawn'))"
    ), "the label of the decision is cut off"
    site.start("bob")
    page.wait_for_text("#one-answer", "All 2 branches have carried it out")
    assert "bob has carried it out" in page.text("#one-timeline")


def test_list_continues_after_dialog_and_says_when_it_is_paused(page: Browser, site: Site) -> None:
    txid = site.pay_and_lose_bob()
    page.open(f"{site.url}/?show=waiting")
    page.wait_for_text("#list", str(txid))
    page.point_at("#list button")
    page.wait_for_text("#list-state", "Paused while the pointer is on the list")
    page.click("#list button")
    page.wait_for_text("#one-answer", "bob has not acknowledged")
    page.click("#one button")
    page.point_at("#list-title")
    page.until(f"document.activeElement.textContent === '{txid}'")
    site.start("bob")
    page.wait_for_text("#list-end", "No decided transaction has waited")
    assert page.text("#list") == ""
    assert page.value("document.activeElement.id") == "list-end"


def test_undecided_transaction_is_listed_and_its_voter_is_kept(page: Browser, site: Site) -> None:
    txid = TxId.new()
    with ThreadPoolExecutor(1) as pool:
        with site.blocking("alice", "reserve"):
            paying = pool.submit(site.client.submit, PAYMENT, txid=txid, timeout=90)
            page.open(site.url).choose("#kind", "undecided")
            assert str(txid) in page.wait_for_text("#list", "alice: asked, bob: yes")
            site.kill_account("bob")
            advice = page.wait_for_text("#needs-list", "bob is not connected")
            assert f"Keep its name and its data, because it has voted in the undecided transaction {txid}" in advice
            assert "forget" not in advice
        assert paying.result()
    page.wait_for_text("#list-end", "No undecided transaction was found")


def test_lost_majority_is_not_blamed_on_participants(page: Browser, site: Site) -> None:
    with site.blocking("alice", "confirm"), site.blocking("bob", "confirm"):
        txid = site.client.submit(PAYMENT).txid
        until(lambda: "got the outcome" in site.get("why", txid=txid)["why"])
        until(lambda: site.get("show", txid=txid)["state"] == "COMMITTED")  # n1 must have the decision
        site.cluster.kill("n2")
        site.cluster.kill("n3")
    page.open(f"{site.url}/?show=waiting#{txid}")
    assert "Check its log" not in page.wait_for_text("#one-answer", "there is no leader")
    page.wait_for_text("#list-end", "may have finished")
    page.until("document.querySelector('#parts td[data-name=\"waiting transactions\"]').textContent === '1'")
    problems = page.wait_for_text("#needs-list", "There is no leader")
    assert "alice" not in problems
    assert "bob" not in problems


@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.nightly)])
def test_lost_node_makes_everything_unknown(page: Browser, site: Site, fault: str) -> None:
    txid = site.client.submit(PAYMENT, wait="completed").txid
    if site.client.admin.node_info("n1")["role"] == "leader":  # its loss would cause a real election
        site.cluster.kill("n1")
        until(lambda: site.client.admin.node_info("n2")["leader"] in ("n2", "n3"))
        site.start("alice", "bob")
    page.open(f"{site.url}/#{txid}")
    page.wait_for_text("#one-answer", "Committed")
    page.wait_for_text("#list", str(txid))
    page.wait_for_text("#rate-now", "committed")
    term = site.client.admin.node_info("n2")["term"]
    began_ms = page.value("performance.now()")
    getattr(site.cluster, fault)("n1")
    try:
        page.wait_for_text("#sentence", "The state of the cluster is unknown")
        assert "The data below is from" in page.text("#figures")
        assert page.value("document.title").startswith("? ")
        assert (page.text("#rate-now"), page.text("#time-now")) == ("unknown", "unknown")
        if fault == "kill":
            assert "does not respond" in page.wait_for_text("#one-stale", "cannot be refreshed")
            assert "does not respond" in page.wait_for_text("#list-state", "cannot be refreshed")
            assert "Committed" in page.text("#one-answer")
            assert "fetch" not in page.text("body")
    finally:
        site.cluster.resume("n1")
    lost_ms = page.value("performance.now()") - began_ms
    site.start("alice", "bob")
    page.wait_for_text("#sentence", "The cluster is healthy")
    page.wait_for_text("#rate-now", "committed")
    page.until("document.querySelector('#one-stale').hidden")
    assert ("leads" in page.text("#rate")) == (site.client.admin.node_info("n2")["term"] != term)
    assert measure_gap_ms(page) >= lost_ms - 1000


def measure_gap_ms(page: Browser) -> float:
    """Return the time that the plot draws between its line's first two pieces."""
    path = page.value("document.querySelector('#rate .line').getAttribute('d')")
    before, after = ([float(point.split(",")[0]) for point in piece.split("L")] for piece in path.split("M")[1:3])
    minute = page.value("document.querySelector('#rate .grid').getBBox().width")
    return float(60_000 * (after[0] - before[-1]) / minute)
