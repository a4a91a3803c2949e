"""The root of the repository, and the environment for programs that import from ``tests``."""

import os
import shlex
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


def quoted(path: str | Path) -> str:
    """Return a path as one word of a shell command. The paths of the repository and of Python may contain spaces."""
    return shlex.quote(str(path))


def program_environment() -> dict[str, str]:
    """This process's environment, with the repository first on ``PYTHONPATH``."""
    paths = filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
