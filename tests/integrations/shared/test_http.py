"""Tests of the mapping from errors to HTTP responses, and of its use in the manual."""

import re
from pathlib import Path

import pytest

from raftcoord import AbortCause, Aborted, Declined, InDoubt, Overloaded, TxId, Unavailable
from raftcoord.errors import ParticipantUnavailable
from raftcoord.integrations.http import NOT_COMMITTED, STATUSES, answer
from raftcoord.participants.payloads.typed import VoteNo
from tests.support.pages import MANUAL, PAGES
from tests.support.paths import ROOT

TXID = TxId.new()


INNER = "node n1 at 10.0.0.1:7501 does not answer; run: raftcoord doctor"


def test_error_details_are_logged_but_not_returned(caplog: pytest.LogCaptureFixture) -> None:
    errors = (Aborted(TXID, INNER), Unavailable(INNER), Overloaded(INNER), InDoubt(TXID, INNER))
    for error in errors:
        caplog.clear()
        body, _, _ = answer(error)
        assert "nothing was changed" in body["error"] or "do not send it again" in body["error"]
        assert "n1" not in body["error"]
        assert "raftcoord" not in body["error"]
        assert INNER in caplog.text


def test_retryable_errors_return_503() -> None:
    for error in (Aborted(TXID, "no"), Unavailable("no node"), Overloaded("busy")):
        _, status, headers = answer(error)
        assert (status, headers) == (503, {"Retry-After": "1"})


@pytest.mark.parametrize("cause", AbortCause)
def test_abort_cause_selects_409_or_503(cause: AbortCause) -> None:
    body, status, headers = answer(Aborted(TXID, "sold out", "warehouse", cause))
    assert body["cause"] == cause
    final = cause in ("voted-no", "refused")
    assert (status, headers) == ((409, {}) if final else (503, {"Retry-After": "1"}))


def test_participant_failure_returns_503_with_details() -> None:
    failed, away = AbortCause.PARTICIPANT_FAILED, AbortCause.NOT_CONNECTED
    for error, cause in (
        (Declined("seats", "sold out", TXID, failed, "E.1"), failed),
        (Aborted(TXID, "sold out", "seats", failed, "E.1"), failed),
        (ParticipantUnavailable("sold out", TXID, "seats", away, "E.1"), away),
    ):
        body, status, headers = answer(error)
        assert (status, headers) == (503, {"Retry-After": "1"})
        assert body == {"error": body["error"], "cause": cause, "branch": "seats", "code": "E.1"}


def test_response_includes_participant_error_code() -> None:
    reason = VoteNo("there is no tea left", "sold-out").args[0]
    declined = Declined("warehouse", reason, code="sold-out")
    for error in (declined, Aborted(TXID, reason, "warehouse", AbortCause.VOTED_NO, "sold-out")):
        assert answer(error)[0]["code"] == "sold-out"
    assert "code" not in answer(Declined("warehouse", "there is no tea left"))[0]
    with pytest.raises(ValueError, match="such as 'sold-out'"):
        VoteNo("there is no tea left", "sold out")


def test_in_doubt_returns_202_with_location() -> None:
    error = InDoubt(TXID, "no node answered")
    body = {"error": "the request is still being processed; please do not send it again", "txid": str(TXID)}
    assert answer(error) == (body, 202, {})
    assert answer(error, ask="/transactions/") == (body, 202, {"Location": f"/transactions/{TXID}"})


def test_documented_statuses_match_code() -> None:
    documented = re.findall(r"^\| `(\w+)` \| (\d{3}) \| (?:`(.*?)` )?\|", MANUAL, re.M)
    assert documented == [(row.error.__name__, str(row.status), row.header or "") for row in STATUSES]
    assert set(NOT_COMMITTED) == {Aborted, Unavailable, Overloaded, Declined, InDoubt}


@pytest.mark.parametrize(
    "path",
    [
        *PAGES,
        *(ROOT / "tests" / "integrations" / "recipes").glob("[!_]*.py"),
    ],
    ids=lambda path: path.name,
)
def test_examples_do_not_hard_code_error_statuses(path: Path) -> None:
    text = path.read_text()
    # The gateway is exempt, because its key makes a repeat safe even after InDoubt.
    blocks = (
        re.findall(r"^```python(?! gateway$).*?\n(.*?)^```$", text, re.M | re.S) if path.suffix == ".md" else [text]
    )
    for block in blocks:
        code = re.sub(r".*\bassert .*", "", block)  # a test may expect a status
        assert not re.search(r"\b(202|409|500|502|503|504)\b", code), "use raftcoord.integrations.http.answer"
