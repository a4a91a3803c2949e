"""A renamed participant keeps its committed branches, and a served name can differ from the stored one."""

import logging
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest

from tests.participants.manual.transfers import query, transfers
from tests.support.new_process import NewProcess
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
def test_rename_keeps_open_commit(in_new_process: NewProcess) -> None:
    assert in_new_process(rename_with_open_commit) == [-10, 10]
    assert in_new_process(restart_with_unequal_names) == [-10, 10]
