"""The resolvers of web processes pause while two others serve their database."""

from __future__ import annotations

import random
from contextlib import ExitStack
from typing import Any

import pytest

from raftcoord import Client, TxId, limits
from raftcoord.api.problems import ReportRequest
from raftcoord.config import Config
from raftcoord.databases import gid as gids
from raftcoord.databases.session import execute
from raftcoord.node.reports import REPORTERS_MAX
from raftcoord.resolver import pausing
from raftcoord.resolver.pausing import Pause
from raftcoord.types import Verdict
from tests.databases.banks import PostgreSqlBank
from tests.databases.prepared_branches import leave, new_name
from tests.support.until import until


def report(pause: Pause, **changes: Any) -> dict[str, Any]:
    return {**ReportRequest("orders", "d" * 20 + pause.random_id[20:])._asdict(), "ago_ms": 0, **changes}


@pytest.mark.parametrize("seed", range(20))
def test_two_of_many_keep_working_through_deaths(seed: int) -> None:
    chance, received = random.Random(seed), {}
    living = {Pause("url", is_allowed=True): chance.randrange(20) for _ in range(16)}
    for tick in range(1, 2401):  # ten per second
        for pause in [each for each, phase in living.items() if tick % 20 == phase]:
            if not pause.is_on:
                received.pop(pause, None)
                received[pause] = tick
            reports = [report(each, ago_ms=(tick - at) * 100) for each, at in received.items()][-REPORTERS_MAX:]
            pause.update(report(pause), reports, tick / 10)
        working = [each for each in living if not each.is_on]
        assert working or tick % 400 <= 70
        if tick % 400 == 0:
            assert len(working) == 2
            for each in chance.sample(working, chance.randint(1, 2)):
                del living[each]


@pytest.mark.parametrize(
    ("url", "changes", "pauses"),
    [
        ("url", {}, True),
        ("the url of another user", {}, False),
        ("url", {"branch": "stock"}, False),
        ("url", {"trouble": "it cannot be reached"}, False),
        ("url", {"prepared_ms": limits.OVERDUE_MS}, False),
        ("url", {"ago_ms": 5_000}, False),
    ],
)
def test_only_a_healthy_peer_counts(url: str, changes: dict[str, Any], pauses: bool) -> None:
    reports = [report(Pause("url", is_allowed=False)), report(Pause(url, is_allowed=False), **changes)]
    for is_allowed in (True, False):
        (pause := Pause("url", is_allowed=is_allowed)).update(report(pause), reports, 0)
        assert pause.is_on == (pauses and is_allowed)


def test_paused_resolver_has_no_connection_and_takes_over(
    pg: PostgreSqlBank, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connections() -> int:
        sql = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'web'"
        return len(execute(pg.other, sql, reads=True).rows)

    def start(**options: Any) -> Client:
        return stack.enter_context(Client.from_env(resources={name: f"{pg.url}?application_name=web"}, **options))

    monkeypatch.setattr(limits, "REPORT_EVERY_MS", 100)
    monkeypatch.setattr(limits, "SPARE_CONNECTION_MS", 100)
    monkeypatch.setattr(pausing, "_VALID_S", 1.5)
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    name = new_name()
    with ExitStack() as stack:
        web = start(worker=True)
        web._settings.home.open()
        until(lambda: connections() == 2)
        others = [start(resolver=True) for _ in range(2)]
        until(lambda: any(each["ago_ms"] > 1000 for each in web.node_info()["reports"] if each["branch"] == name))
        until(lambda: connections() == 1 + 2 * len(others))
        for each in others:
            each.close()
        leave(pg, gids.make(web.cluster_id(), txid := TxId.new(), name))
        web.decide(txid, Verdict.COMMIT, [name])
        until(lambda: pg.balance() == 90)
