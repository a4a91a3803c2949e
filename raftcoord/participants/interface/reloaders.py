"""Moves a participant from a reloader's parent process, which never loads changed code, to the server process.

The server process may not start the participant: uvicorn's does not run the code under the main guard. So the parent
only offers it, by creating a temporary directory. A child that starts the same participant adds an entry there. The
parent then stops its own, and removes the directory.

An object with its own ``close`` method may hold a lock, and the child needs that lock before it can accept an offer.
The parent therefore closes such an object as soon as the reloader starts.

Other programs make no offer, because their children may end at any time.
"""

import hashlib
import logging
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

_log: Final = logging.getLogger("raftcoord.participants")

_RELOADERS: Final = {
    "django.utils.autoreload": "RUN_MAIN",
    "uvicorn.supervisors.basereload": "",
    "werkzeug._reloader": "WERKZEUG_RUN_MAIN",
}
"""The module of each reloader's SIGTERM handler, and the variable that marks a child with the same handler."""

_ACCEPTED: Final = "accepted"
_POLL_INTERVAL_S: Final = 0.05
_STARTUP_S_MAX: Final = 60.0
_RELEASE_TIMEOUT_S: Final = 10.0


def follow_reloader(
    name: str, files: set[Path], stopping: threading.Event, give_up: Callable[[], None], *, may_hold_lock: bool
) -> None:
    """Take participant ``name`` over from a reloader's parent, or call ``give_up`` when a child takes it over.

    A child can also ask for one of the participant's locked ``files``. This blocks, at most until ``stopping`` is set.
    """
    for _ in range(round(_STARTUP_S_MAX / _POLL_INTERVAL_S)):  # ``app.run(debug=True)`` comes after the imports
        if _is_reloader_parent():
            if may_hold_lock:
                _log.warning(
                    "participant %s does not run in the reloader's parent process. If the server process does not "
                    "call serve_in_thread too, pass a function that creates the participant",
                    name,
                )
                give_up()
            else:
                _offer(name, files, stopping, give_up)
            return
        if _accept_offer(name) or stopping.wait(_POLL_INTERVAL_S):
            return


def take_over_file(path: Path) -> None:
    """If a reloader's parent process has a participant on the file ``path``, wait until it has closed it."""
    if offer := _accept_offer(path):
        until = time.monotonic() + _RELEASE_TIMEOUT_S
        while offer.exists() and time.monotonic() < until:
            time.sleep(_POLL_INTERVAL_S)


def _is_reloader_parent() -> bool:
    variable = _RELOADERS.get(getattr(signal.getsignal(signal.SIGTERM), "__module__", ""))
    return variable is not None and os.environ.get(variable) != "true"


def _offer(name: str, files: set[Path], stopping: threading.Event, give_up: Callable[[], None]) -> None:
    offers: set[Path] = set()
    with ExitStack() as stack:
        while not stopping.is_set():
            # A function may create the participant, and open its file, at any time.
            for each in {_locate_offer(os.getpid(), subject) for subject in (name, *map(str, files.copy()))} - offers:
                shutil.rmtree(each, ignore_errors=True)  # a killed process may have had the same id
                each.mkdir(0o700, exist_ok=True)
                stack.callback(shutil.rmtree, each, ignore_errors=True)
                offers.add(each)
            if any((each / _ACCEPTED).exists() for each in offers):
                give_up()
                return
            stopping.wait(_POLL_INTERVAL_S)


def _accept_offer(subject: str | Path) -> Path | None:
    with suppress(OSError):
        offer = _locate_offer(os.getppid(), subject)
        (offer / _ACCEPTED).mkdir(exist_ok=True)
        return offer
    return None


def _locate_offer(pid: int, subject: str | Path) -> Path:
    digest = hashlib.sha256(os.fsencode(subject)).hexdigest()[:16]
    return Path(tempfile.gettempdir(), f"raftcoord-reloader-{pid}-{digest}")
