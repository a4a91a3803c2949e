"""A participant and its audit warn of a server that can lose commits, and work with it anyway."""

from __future__ import annotations

import json
import logging
from logging.handlers import BufferingHandler
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord import testing
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord_cli.main import main
from tests.support.new_process import NewProcess

SUMMARY = {"agree": 1, "contradictions": 0, "lost": 0, "unknown": 0, "unheard": {}, "skipped": []}


class Shop(DatabaseParticipant):
    def reserve(self, connection: Any, payload: Any) -> None: ...

    def confirm(self, connection: Any, payload: Any) -> None: ...

    def cancel(self, connection: Any, payload: Any) -> None: ...


def count_warnings_at_start(url: str) -> int:
    log = BufferingHandler(100)
    log.setLevel(logging.WARNING)
    logging.getLogger("raftcoord").addHandler(log)
    Shop("shop", url).close()
    return len(log.buffer)


def order_and_audit(url: str) -> list[Any]:
    """Return the audit's exit codes, its number of text lines, and the results in its summary."""
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(Shop("shop", url), "shop")
        client.submit({"shop": {}}, wait="completed", timeout=60)
        command = ["doctor", "--audit", "--participant", f"shop={url}", "-c", str(cluster.config.path)]
        runner = CliRunner()
        as_text, as_json = runner.invoke(main, command), runner.invoke(main, [*command, "-o", "json"])
    summary = json.loads(as_json.output)
    lines = len(as_text.stdout.splitlines())
    return [as_text.exit_code, as_json.exit_code, lines, {key: summary[key] for key in SUMMARY}]


@pytest.mark.cluster
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_unsafe_setting_only_causes_a_warning(
    in_new_process: NewProcess, kind: str, request: pytest.FixtureRequest
) -> None:
    server: DatabaseServer = request.getfixturevalue(kind)  # the tests' servers do not sync their commits
    assert in_new_process(count_warnings_at_start, server) == 1
    assert in_new_process(order_and_audit, server) == [0, 0, 1, SUMMARY]
