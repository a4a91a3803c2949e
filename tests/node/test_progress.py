"""A slow startup reports its progress, and stays silent while it makes none."""

import time
from pathlib import Path

import pytest

from raftcoord.processes import readiness
from raftcoord.storage.directory import ReadProgress
from raftcoord.storage.node_db import NodeDb
from raftcoord.storage.page_sums import SUMS_FILE
from tests.storage.sample_data import fill, opened
from tests.support.until import until


def test_startup_progress_counts_decisions_read_from_node_db(tmp_path: Path) -> None:
    db = opened(tmp_path / "n1")
    fill(db, decisions=60)
    stored = len(db.decisions(None, 1000, None))
    db.close()
    (tmp_path / "n1" / SUMS_FILE).unlink()  # with it, nothing is read that is as it was
    reading = ReadProgress()
    NodeDb.open(tmp_path / "n1", cluster_name="demo", node="n1", reading=reading).close()
    assert (reading.what, reading.done, reading.total) == ("decisions", stored, stored)
    assert str(reading) == f"decisions: {stored} of {stored}"


def test_progress_is_reported_only_when_it_changes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(readiness, "EVERY_S", 0.1)
    caplog.set_level("INFO")
    with readiness.ProgressReporter() as told:
        told.reading.begin("decisions", 10)
        until(lambda: "reading decisions: 0 of 10" in caplog.text)
        told.reading.done = 7
        until(lambda: "reading decisions: 7 of 10" in caplog.text)
        told.reading.begin("structure")  # one long call of SQLite: it says nothing, and uses the processor
        until(lambda: "reading structure, " in caplog.text)
        began = caplog.text.count("reading structure")
        until(lambda: sum(range(3_000_000)) and caplog.text.count("reading structure") > began)
        told.stop()
    waiting = readiness.ProgressReporter()
    monkeypatch.setattr(readiness, "_resource_usage", lambda: (0.0, 0))
    caplog.clear()
    with waiting:
        waiting.reading.begin("structure")
        until(lambda: "reading structure" in caplog.text)
        time.sleep(0.5)  # five times the interval, in which nothing is used
        assert caplog.text.count("reading structure") == 1
