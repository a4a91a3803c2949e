"""An abort reason omits the URL's secrets for an unexpected exception. The text of a VoteNo is kept."""

from contextlib import closing
from typing import Any

import pytest

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.types import TxId
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("starts two processes")

URL = "https://example.com/rates?key=canary"


class Rates(DatabaseParticipant):
    def reserve(self, connection: Any, payload: Any) -> None:
        raise VoteNo(URL) if payload == "refuse" else RuntimeError(URL)

    def confirm(self, connection: Any, payload: Any) -> None:
        pass

    def cancel(self, connection: Any, payload: Any) -> None:
        pass


def reason_has_url(payload: str) -> bool:
    with closing(Rates("rates", "sqlite:///rates.db")) as rates:
        return URL in rates.prepare(TxId.new(), payload).reason


def test_only_unexpected_exception_is_scrubbed(in_new_process: NewProcess) -> None:
    assert in_new_process(reason_has_url, "fail") is False
    assert in_new_process(reason_has_url, "refuse") is True
