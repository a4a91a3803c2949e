"""The entry point of ``raftcoord``. It handles Ctrl-C while Python is still importing the command line."""

import os
import sys
from pathlib import Path


def main(arguments: list[str] | None = None, program: str | None = None) -> None:
    """Import and run the command line. Ctrl-C during the import prints one line instead of a traceback."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # the caller has closed it (`>&-`)
            setattr(sys, name, Path(os.devnull).open("w", encoding="utf-8"))  # noqa: SIM115 - open until the process ends
    try:
        from raftcoord_cli.main import main as run
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        sys.exit(130)
    run(arguments, program)
