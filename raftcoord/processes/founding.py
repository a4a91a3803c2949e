"""Keeps a start of all nodes on this machine from replacing their ledger with an empty one.

It is stricter than a node's own check in storage/started.py, because no other machine can have the data.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from raftcoord._internal import generated_config
from raftcoord._internal.generated_config import DATA, has_ledger
from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.storage import started


def check_not_replacing(config: Config, path: Path) -> None:
    """Raise ConfigError if no node of the file ``path`` has data, although its cluster has run before."""
    if any(_may_have_data(node.data_dir) for node in config.nodes):
        return
    beside, listed = path.parent / DATA, started.list_path(path)
    with suppress(OSError):  # release 0.3 wrote an absolute data_dir, and an edited file is not corrected
        is_moved = path.name == "cluster.yaml" and config.data_dir.name == DATA and not config.data_dir.exists()
        if is_moved and has_ledger(beside):
            raise ConfigError(
                f"the cluster of {path} has run before, but its data is missing from {config.data_dir}. No node was "
                f"started. If the ledger in {beside} is the current one, set 'data_dir: data' in that file. Otherwise "
                "put the data back, or move that folder away"
            )
    with suppress(OSError):
        if any(line.startswith(f"{config.cluster} ") for line in listed.read_text("utf-8", "replace").splitlines()):
            is_generated = generated_config.data_dir(path.read_text("utf-8", "replace")) is not None
            raise started.missing_data(config, listed, *[path] * is_generated)


def _may_have_data(directory: Path) -> bool:
    """A node reports a damaged or unreadable directory itself."""
    try:
        return any(each.name.startswith(("node.db", "node.mark", "journal-")) for each in directory.iterdir())
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
