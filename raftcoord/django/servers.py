"""Starts the worker when a web server has loaded the project, so that refunds do not wait for a request.

Django has no signal for this, and scripts and tests import wsgi.py too. So only known servers count. In the others,
the first request starts the worker.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import traceback
from time import sleep
from types import FrameType
from typing import Any, Final

from django.apps import apps

from raftcoord.django import runtime

_SERVERS: Final = ("gunicorn.workers.", "uvicorn.", "hypercorn.", "daphne.", "waitress.")
"""Modules that load the project in the process that serves it."""
_POLL_S: Final = 0.05


def start_worker_with_server() -> None:
    """Call it while Django is being set up."""
    callers = _modules(sys._getframe())
    if any(name.startswith(_SERVERS) for name in callers) or _is_runserver(callers):
        runtime.start_worker_soon(after=functools.partial(_wait_until_loaded, threading.get_ident()))
    elif "gunicorn.arbiter" in callers:
        _start_in_gunicorn_workers()


def _is_runserver(callers: list[str]) -> bool:
    """The reloader's parent process serves nothing, and keeps the old code."""
    is_serving = os.environ.get("RUN_MAIN") == "true" or "--noreload" in sys.argv
    return "django.core.management" in callers and sys.argv[1:2] == ["runserver"] and is_serving


def _start_in_gunicorn_workers() -> None:
    """With --preload, the master loads the project. A hook in its settings would be lost at a reload."""
    worker = sys.modules["gunicorn.workers.base"].Worker
    load = worker.load_wsgi

    @functools.wraps(load)
    def load_and_start(self: Any) -> None:
        load(self)
        runtime.start_worker_soon()

    worker.load_wsgi = load_and_start


def _wait_until_loaded(thread: int) -> None:
    """Two threads that import the project at once can see each other's unfinished modules."""
    apps.ready_event.wait()
    while (frame := sys._current_frames().get(thread)) and "importlib._bootstrap" in _modules(frame):
        sleep(_POLL_S)


def _modules(frame: FrameType) -> list[str]:
    return [each.f_globals.get("__name__", "") for each, _ in traceback.walk_stack(frame)]
