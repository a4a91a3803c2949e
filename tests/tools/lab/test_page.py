"""The lab's HTML report renders correctly in a browser."""

import math
from pathlib import Path

import pytest

from raftcoord.tools.lab.catalog import PROTOCOLS
from raftcoord.tools.lab.page import LabFindings, render_page
from raftcoord.tools.lab.scenario import FAULTS
from raftcoord.tools.lab.study import ProtocolStats
from tests.support.browser import CHROMIUM, browser  # tests/support/browser.py


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
@pytest.mark.part("rest")  # needs Chromium
def test_report_tables_are_not_clipped(tmp_path: Path) -> None:
    held_up_s = [2.5] * 1_000 + [math.inf] * 50
    records = {name: ProtocolStats(name, held_up_s=held_up_s) for name in PROTOCOLS}
    file = tmp_path / "lab.html"
    file.write_text(
        render_page(LabFindings(list(PROTOCOLS.values()), range(1), tuple(FAULTS), records)), encoding="utf-8"
    )
    with browser() as started:
        shown = started.open(file.as_uri())
        assert shown.value("[...document.querySelectorAll('table')].length")
        assert shown.value(
            "[...document.querySelectorAll('.wide')].every(each => each.scrollWidth <= each.clientWidth)"
        )
