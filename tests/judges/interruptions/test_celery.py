"""Orders under a real Celery worker, whose soft time limits raise an exception from a signal handler."""

import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from celery import Celery

from raftcoord import testing
from tests.databases.banks import Bank
from tests.support.paths import program_environment
from tests.support.until import until

BATCHES, BATCH_SIZE = 40, 1000


@pytest.mark.nightly
@pytest.mark.parametrize("banks", ["postgresql+postgresql"], indirect=True)
def test_soft_time_limits_keep_books_exact(banks: list[Bank], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(*events: str) -> list[int]:
        lines = map(str.split, set(Path("events").read_text().splitlines()))  # the provider ignores repeated keys
        return sorted(int(number) for event, number, _ in lines if event in events)

    def send(batch: int, count: int, limit_s: float | None) -> None:
        app.send_task("buy_batch", (batch * BATCH_SIZE, count), soft_time_limit=limit_s)
        for message in Path("sent").iterdir():  # otherwise the worker may read a file before it is written
            message.rename(Path("queue", message.name))
        until(lambda: batch * BATCH_SIZE in read("limited", "failed", "finished"), f"batch {batch} has ended", 120)

    def check_books() -> list[int]:
        first, second = ([n for (n,) in bank.sql("SELECT n FROM orders ORDER BY n")] for bank in banks)
        assert first == second == read("mailed")
        assert Counter(read("charged")) - Counter(read("refunded")) == Counter(first)
        assert set(read("succeeded")) <= set(first)
        assert not any(bank.prepared() for bank in banks)
        return first

    monkeypatch.chdir(tmp_path)
    Path("queue").mkdir()
    Path("sent").mkdir()
    app = Celery(broker="filesystem://", set_as_current=False)
    app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "sent"}
    for bank in banks:
        bank.sql("CREATE TABLE orders (n INT)")
    urls = {"default": banks[0].url, "other": banks[1].url}
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "tests.judges.interruptions.celery_shop",
        "worker",
        "--concurrency=1",
    ]
    with testing.cluster(urls) as cluster:
        given = {"RAFTCOORD_URL": f"raftcoord://{cluster.addresses[0]}", "SHOP_URLS": " ".join(urls.values())}
        with subprocess.Popen(command, env=program_environment() | given, start_new_session=True) as worker:
            try:
                send(0, 3, None)
                for batch in range(1, BATCHES + 1):
                    send(batch, BATCH_SIZE, 0.1)
                send(BATCHES + 1, 3, None)  # this one may still fail loudly
                send(BATCHES + 2, 3, None)
                orders = until(check_books, "the books are exact", 90)
            finally:
                os.killpg(worker.pid, signal.SIGKILL)
    events = "succeeded", "charged", "refunded", "mailed", "limited", "failed", "finished"
    print(len(orders), "orders;", {event: len(read(event)) for event in events})
    assert (BATCHES + 2) * BATCH_SIZE in read("finished")
    assert len(read("limited")) > BATCHES / 2
