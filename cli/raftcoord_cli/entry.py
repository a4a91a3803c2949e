"""The entry point of ``raftcoord``. It handles Ctrl-C while Python is still importing the command line."""

import atexit
import gc
import os
import sys
from pathlib import Path
from typing import Final

_SHORT_COMMANDS: Final = {"audit-log", "certs", "doctor", "down", "horizon", "init", "job", "status", "submit", "txn"}
"""Commands that run no code of the user, and usually spend most of their time in imports."""


def main(arguments: list[str] | None = None, program: str | None = None) -> None:
    """Import and run the command line. Ctrl-C during the import prints one line instead of a traceback."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # the caller has closed it (`>&-`)
            setattr(sys, name, Path(os.devnull).open("w", encoding="utf-8"))  # noqa: SIM115 - open until the process ends
    if arguments is None and _SHORT_COMMANDS.intersection(sys.argv[1:2]):
        gc.set_threshold(200_000)  # imports create many objects, and no garbage
        atexit.register(gc.freeze)  # or the last collection would visit them all
    try:
        from raftcoord_cli.main import main as run
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        sys.exit(130)
    run(arguments, program)
