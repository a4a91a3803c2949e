"""Runs the command line, and kills it before a call: python -m ... FUNCTION NUMBER ARGUMENT..."""

import itertools
import os
import pkgutil
import signal
import sys
from typing import Any

from raftcoord_cli.entry import main


def kill_before(target: str, number: int) -> None:
    path, _, name = target.rpartition(".")
    owner = pkgutil.resolve_name(f"raftcoord.{path}")
    original, calls = getattr(owner, name), itertools.count(1)

    def call(*args: Any, **kwargs: Any) -> Any:
        if next(calls) == number:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*args, **kwargs)

    setattr(owner, name, call)


if __name__ == "__main__":
    kill_before(sys.argv.pop(1), int(sys.argv.pop(1)))
    main()
