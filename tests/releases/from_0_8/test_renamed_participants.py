"""A renamed participant keeps its committed branches, and a served name can still differ from the stored one."""

from __future__ import annotations

import logging
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest

from tests.participants.transfers import query, transfers
from tests.releases.pairs import Pair
from tests.support.until import until


def rename_with_open_commit() -> list[int]:
    with transfers(Path.cwd()) as site:
        site.serve("bank-b")
        site.pay()
        site.stop("bank-b")
        site.is_broken = False
        warnings = BufferingHandler(1000)
        logging.getLogger("raftcoord.participants").addHandler(warnings)
        site.serve("credits")
        until(
            lambda: (
                any("stays prepared" in record.msg for record in warnings.buffer)
                or query(site.url, "SELECT state FROM raftcoord_branches") == ["aborted"]
            )
        )
        site.serve("bank-b")
        return site.audit()


def restart_with_unequal_names() -> list[int]:
    with transfers(Path.cwd()) as site:
        site.serve("credits")
        site.pay("credits")
        site.stop("credits")
        site.is_broken = False
        site.serve("credits")
        return site.audit()


@pytest.mark.nightly
def test_rename_keeps_open_commit(pair: Pair) -> None:
    pair.changed(rename_with_open_commit, before=[-10], now=[-10, 10])
    pair.same(restart_with_unequal_names, result=[-10, 10])
