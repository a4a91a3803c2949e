"""The responses of a web application. One table defines them, and every page and recipe follows it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftcoord import AbortCause, Aborted, Declined, InDoubt, Overloaded, TxId, Unavailable
from raftcoord.errors import ParticipantUnavailable
from raftcoord.integrations.http import NOT_COMMITTED, STATUSES, answer
from raftcoord.participants.typed import VoteNo
from tests.support.pages import PAGES
from tests.support.paths import ROOT

TXID = TxId.new()


INNER = "node n1 at 10.0.0.1:7501 does not answer; run: raftcoord doctor"


def test_a_customer_reads_what_to_do_and_the_log_has_the_rest(caplog: pytest.LogCaptureFixture) -> None:
    errors = (Aborted(TXID, INNER), Unavailable(INNER), Overloaded(INNER), InDoubt(TXID, INNER))
    for error in errors:
        caplog.clear()
        body, _, _ = answer(error)
        assert "nothing was changed" in body["error"] or "do not send it again" in body["error"]
        assert "n1" not in body["error"]
        assert "raftcoord" not in body["error"]
        assert INNER in caplog.text


def test_only_requests_that_changed_nothing_are_answered_with_5xx() -> None:
    for error in (Aborted(TXID, "no"), Unavailable("no node"), Overloaded("busy")):
        _, status, headers = answer(error)
        assert (status, headers) == (503, {"Retry-After": "1"})


@pytest.mark.parametrize("cause", AbortCause)
def test_a_refusal_is_409_and_everything_else_can_be_repeated(cause: AbortCause) -> None:
    body, status, headers = answer(Aborted(TXID, "sold out", "warehouse", cause))
    assert body["cause"] == cause
    final = cause in ("voted-no", "refused")
    assert (status, headers) == ((409, {}) if final else (503, {"Retry-After": "1"}))


def test_an_exception_in_a_participant_can_be_retried_and_the_body_has_the_fields() -> None:
    failed, away = AbortCause.PARTICIPANT_FAILED, AbortCause.NOT_CONNECTED
    for error, cause in (
        (Declined("seats", "sold out", TXID, failed, "E.1"), failed),
        (Aborted(TXID, "sold out", "seats", failed, "E.1"), failed),
        (ParticipantUnavailable("sold out", TXID, "seats", away, "E.1"), away),
    ):
        body, status, headers = answer(error)
        assert (status, headers) == (503, {"Retry-After": "1"})
        assert body == {"error": body["error"], "cause": cause, "branch": "seats", "code": "E.1"}


def test_the_code_of_a_participant_reaches_the_customer() -> None:
    reason = VoteNo("there is no tea left", "sold-out").args[0]
    for error in (Declined("warehouse", reason), Aborted(TXID, reason, "warehouse", AbortCause.VOTED_NO)):
        assert answer(error)[0]["code"] == "sold-out"
    assert "code" not in answer(Declined("warehouse", "there is no tea left"))[0]
    with pytest.raises(ValueError, match="such as 'sold-out'"):
        VoteNo("there is no tea left", "sold out")


def test_in_doubt_is_202_and_has_the_location_of_the_outcome() -> None:
    error = InDoubt(TXID, "no node answered")
    body = {"error": "the request is still being processed; please do not send it again", "txid": str(TXID)}
    assert answer(error) == (body, 202, {})
    assert answer(error, ask="/transactions/") == (body, 202, {"Location": f"/transactions/{TXID}"})


def test_the_docs_show_the_table() -> None:
    rows = [
        f"| `{row.error.__name__}` | {row.status} | {f'`{row.header}` ' if row.header else ''}| {row.why} |"
        for row in STATUSES
    ]
    assert "\n".join(rows) in (ROOT / "docs" / "guides" / "frameworks.md").read_text()
    assert set(NOT_COMMITTED) == {Aborted, Unavailable, Overloaded, Declined, InDoubt}


@pytest.mark.parametrize(
    "path",
    [
        *PAGES,
        *(ROOT / "tests" / "integrations" / "recipes").glob("[!_]*.py"),
    ],
    ids=lambda path: path.name,
)
def test_every_example_uses_the_shared_table(path: Path) -> None:
    text = path.read_text()
    blocks = re.findall(r"^```python.*?\n(.*?)^```$", text, re.M | re.S) if path.suffix == ".md" else [text]
    for block in blocks:
        code = re.sub(r".*\bassert .*", "", block)  # a test may expect a status
        assert not re.search(r"\b(202|409|500|502|503|504)\b", code), "use raftcoord.integrations.http.answer"
