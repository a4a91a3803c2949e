"""An abort reason omits the URL's secrets for an unexpected exception. The text of a VoteNo is unchanged."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.types import TxId
from tests.releases.pairs import Pair

pytestmark = pytest.mark.slow("it runs programs on two releases")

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


def test_only_unexpected_exception_is_scrubbed(pair: Pair) -> None:
    pair.changed(reason_has_url, "fail", before=True, now=False)
    pair.same(reason_has_url, "refuse", result=True)
