"""How many tasks a Django process runs at a time."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftcoord.config import Config
from tests.support.paths import program_environment

MANAGE = """
import contextlib, sys, threading
from django.conf import settings
from django.core.management import execute_from_command_line
from raftcoord.processes import daemon

settings.configure(
    INSTALLED_APPS=["raftcoord.django"],
    ROOT_URLCONF="urls",
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}}}},
    RAFTCOORD={options!r},
)
(stop := threading.Event()).set()
daemon.stop_event = lambda: contextlib.nullcontext(stop)
execute_from_command_line(sys.argv)
print(sys.modules["urls"].locks._settings.worker._threads)
"""
URLS = """
from raftcoord.django import client

locks, urlpatterns = client(), []
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "command", "threads"),
    [
        ({}, "check", 2),
        ({"WORKER_THREADS": 5}, "check", 5),
        ({}, "raftcoord_worker", 8),
        ({"WORKER_THREADS": 5}, "raftcoord_worker --threads 3", 3),
    ],
)
def test_worker_threads_apply_to_client_created_on_import(
    config: Config, tmp_path: Path, options: dict[str, Any], command: str, threads: int
) -> None:
    options = {"URL": f"raftcoord://{config.nodes[0].client}", "RESOLVER": False, **options}
    (tmp_path / "manage.py").write_text(MANAGE.format(options=options))
    (tmp_path / "urls.py").write_text(URLS)
    (tmp_path / "orders.db").touch()
    arguments = [sys.executable, "manage.py", *command.split()]
    output = subprocess.check_output(arguments, cwd=tmp_path, env=program_environment(), text=True, timeout=60)
    assert output.splitlines()[-1] == str(threads)
