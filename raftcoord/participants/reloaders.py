"""Detects the parent process of a development server's reloader, which imports the application and never reloads it.

At import time, the parent can look like any other program: ``app.run(debug=True)`` comes later. So the main thread is
watched until it enters one of a fixed list of functions.
"""

from __future__ import annotations

import sys
import threading
import traceback
from typing import Final

_PARENT_LOOPS: Final = {
    "django.utils.autoreload": "restart_with_reloader",
    "uvicorn.supervisors.basereload": "run",
    "werkzeug._reloader": "restart_with_reloader",
}
"""The function in which each reloader's parent waits for its children, keyed by module."""

_POLL_INTERVAL_S: Final = 0.05
_STARTUP_S_MAX: Final = 60.0


def wait_for_reloader(stop: threading.Event) -> bool:
    """Return True once this process is a reloader's parent, or False after ``stop`` is set or a minute has passed."""
    for _ in range(round(_STARTUP_S_MAX / _POLL_INTERVAL_S)):
        if _is_reloader_parent():
            return True
        if stop.wait(_POLL_INTERVAL_S):
            break
    return False


def _is_reloader_parent() -> bool:
    if not any(module in sys.modules for module in _PARENT_LOOPS):
        return False
    top = sys._current_frames().get(threading.main_thread().ident or 0)
    return top is not None and any(
        _PARENT_LOOPS.get(frame.f_globals.get("__name__", "")) == frame.f_code.co_name
        for frame, _ in traceback.walk_stack(top)
    )
