"""The worker starts with a web server, and with no other command."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.processes.ports import free_ports
from tests.django.example import Example
from tests.support.until import until

pytestmark = pytest.mark.slow("it starts a Django project")

TASK = """
import os, pathlib

@task
def note(key):
    pathlib.Path("noted").write_text(str(os.getpid()))
"""
SCHEDULE = """
import threading, shop.wsgi
from shop.views import atomic, note, tx
assert threading.active_count() == 1, threading.enumerate()
with atomic("default", timeout=60):
    tx.after_commit(note)
"""


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Example]:
    made = Example(tmp_path_factory.mktemp("servers"))
    made.append("views", TASK)
    made.append("asgi", (made.path / "shop" / "wsgi.py").read_text().replace("wsgi", "asgi"))
    made.migrate()
    assert not (made.path / "raftcoord-data").exists()
    yield made
    made.run(str(Path(sys.executable).with_name("raftcoord")), "down", "-c", "raftcoord-data")


@pytest.mark.parametrize(
    ("command", "has_children"),
    [
        ("-m gunicorn --bind 127.0.0.1:{} shop.wsgi", True),
        ("-m gunicorn --bind 127.0.0.1:{} --preload shop.wsgi", True),
        ("-m uvicorn --port {} shop.asgi:application", False),
        ("manage.py runserver {}", True),
    ],
    ids=["gunicorn", "preload", "uvicorn", "runserver"],
)
def test_server_runs_a_task_without_a_request(shop: Example, command: str, has_children: bool) -> None:
    (noted := shop.path / "noted").write_text("")
    shop.run("manage.py", "shell", "-c", SCHEDULE)
    arguments = [sys.executable, *command.format(*free_ports(1)).split()]
    with subprocess.Popen(arguments, cwd=shop.path, env=shop.environment, start_new_session=True) as server:
        try:
            assert (int(until(noted.read_text, "the task")) != server.pid) == has_children
        finally:
            os.killpg(server.pid, signal.SIGKILL)


def test_asynchronous_tasks_run_while_the_process_exits(shop: Example) -> None:
    program = """
import time, shop.wsgi
from shop.views import atomic, task, tx

@task
async def late(key):
    time.sleep(0.1)
    print("<sent>")

with atomic("default", timeout=60):
    [tx.after_commit(late) for _ in range(20)]
"""
    assert shop.run("-c", program).count("<sent>") == 20


def test_transaction_in_a_shell_starts_no_worker(shop: Example) -> None:
    program = SCHEDULE + "print([each.name for each in threading.enumerate()])"
    assert "raftcoord worker" not in shop.run("manage.py", "shell", "-c", program)
