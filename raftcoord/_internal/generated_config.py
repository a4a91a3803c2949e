"""The ``data_dir`` of a cluster.yaml that ``Client.local`` has generated.

It means the folder ``data`` next to the file. Releases up to 0.3 wrote it as an absolute path, which is wrong after the
directory has moved.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftcoord._internal import strict_yaml

DATA: Final = "data"
_HEAD: Final = re.compile(rf"(cluster: '.*'\ndata_dir: )'((?:/.*)?/{DATA}|{DATA})'(?=\nnodes:\n)")


def data_dir(text: str) -> Path | None:
    """The ``data_dir`` in ``text``, or None if the file does not begin like a generated one."""
    found = _HEAD.match(text)
    if found is None or strict_yaml.variables(found[2]):
        return None
    return Path(strict_yaml.expand(found[2].replace("''", "'"), {}))


def with_data_dir(text: str, directory: str, comment: str = "") -> str:
    """``text`` with another ``data_dir``. With a ``comment``, the file no longer counts as generated."""
    value = "'" + strict_yaml.escape(directory).replace("'", "''") + "'" + (f"  # {comment}" if comment else "")
    return _HEAD.sub(lambda found: found[1] + value, text, 1)


def has_ledger(directory: Path) -> bool:
    """Whether a node has its data in the ``data_dir`` ``directory``. Raises OSError if it cannot be read."""
    try:
        return any((each / "node.db").exists() for each in directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return False


def relocated(text: str, path: Path) -> str:
    """The ``text`` of the file ``path``, with a relative ``data_dir`` if the data is next to it and nowhere else."""
    written, beside = data_dir(text), path.parent / DATA
    with suppress(OSError):
        if written is not None and written.is_absolute() and has_ledger(beside):
            is_only_one = not has_ledger(written) or written.samefile(beside)
            return with_data_dir(text, DATA) if is_only_one else text
    return text
