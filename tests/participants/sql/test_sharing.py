"""The declaration ``share_transactions``. tests/judges/differential compares the results with and without it."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord._internal.logs.log_once import warn_once
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Prepare
from raftcoord.participants.steps import RemoteStep
from raftcoord.types import TxId
from tests.databases.banks import new_database


def create(url: str, base: type = DatabaseParticipant, **attributes: object) -> Any:
    warn_once.cache_clear()
    functions = dict.fromkeys(("reserve", "confirm", "cancel", "do", "undo"), lambda *_: None)
    return closing(type("Shop", (base,), functions | attributes)("shop", url))


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    return request.getfixturevalue(request.param).create_database(new_database())


@pytest.mark.parametrize(("declared", "warnings"), [(None, 1), (False, 0), (True, 0)])
def test_expired_requests_name_an_undeclared_attribute_once(
    url: str, declared: bool | None, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    def send(*timeouts_ms: int) -> None:
        participant.run([Prepare(TxId.new(), 1, wall_ms() + each) for each in timeouts_ms])

    with create(url, share_transactions=declared) as participant:
        caplog.clear()  # the start warns that the tests' servers do not sync their commits
        send(60_000, 60_000)
        send(-1)  # it has not waited behind another request
        assert not caplog.records
        send(60_000, -1)
        send(-1, -1)
    assert caplog.text.count("share_transactions = True in Shop") == warnings
    assert caplog.text.count("concurrency = 8 in Shop") == (0 if url.startswith("sqlite") else warnings)


@pytest.mark.parametrize(("base", "concurrency"), [(DatabaseParticipant, 2), (RemoteStep, 1)])
def test_sharing_that_is_impossible_is_logged(
    tmp_path: Path, base: type, concurrency: int, caplog: pytest.LogCaptureFixture
) -> None:
    with create(f"sqlite:///{tmp_path}/shop.db", base, concurrency=concurrency, share_transactions=True):
        assert "Shop.share_transactions has no effect" in caplog.text


def test_text_from_the_environment_is_refused(tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match="must be True, False or None, got 'false'"):
        create(f"sqlite:///{tmp_path}/shop.db", share_transactions="false")
    assert not list(tmp_path.iterdir())
