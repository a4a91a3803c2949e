"""The list of nodes that have run from a cluster.yaml, which distinguishes missing data from a first start.

It is a file next to cluster.yaml, so it remains when ``data_dir`` is deleted, mistyped or not mounted. A single empty
node among others may start: it cannot found a cluster, and it must run in order to replace its former self.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raftcoord._internal import generated_config, permissions
from raftcoord.config import Config
from raftcoord.errors import ConfigError


def list_path(config_path: Path) -> Path:
    """The list of the cluster.yaml ``config_path``. It may not exist."""
    return config_path.with_name(f".{config_path.name}.started")


def record(config: Config, names: Iterable[str]) -> None:
    """Add the nodes ``names``, whose data exists. A read-only directory gets no list."""
    if config.path is None or not config.path.is_file():
        return
    missing = _lines(config, names) - _listed(config.path)
    with suppress(OSError):
        permissions.make_file(list_path(config.path))
        with list_path(config.path).open("a", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in sorted(missing))


def check_data(config: Config) -> None:
    """Raise ConfigError if all nodes have run from this file, and none has its data."""
    names = (node.name for node in config.nodes)
    if config.path is not None and _lines(config, names) <= _listed(config.path) and not with_data(config):
        is_generated = generated_config.data_dir(config.path.read_text(encoding="utf-8", errors="replace")) is not None
        raise missing_data(config, list_path(config.path), *[config.path] * is_generated)


def with_data(config: Config) -> list[str]:
    """The nodes whose directories are not empty. A node reports a damaged or unreadable directory itself."""
    return [node.name for node in config.nodes if not _is_empty(node.data_dir)]


def missing_data(config: Config, *to_delete: Path) -> ConfigError:
    """The error for a cluster without its data. Deleting the files ``to_delete`` allows a new cluster."""
    return ConfigError(
        f"the cluster of {config.path} has run before, but its data is missing from {config.data_dir}. No node was "
        "started, because an empty ledger cannot finish the earlier transactions. Mount the data or move it back, "
        "correct data_dir in that file, or restore a backup. To create a new cluster instead, run: "
        f"rm {shlex.join(map(str, to_delete))}"
    )


def _lines(config: Config, names: Iterable[str]) -> set[str]:
    return {f"{config.cluster} {name}" for name in names}


def _listed(config_path: Path) -> set[str]:
    try:
        return set(list_path(config_path).read_text(encoding="utf-8", errors="replace").splitlines())
    except OSError:
        return set()


def _is_empty(directory: Path) -> bool:
    try:
        return all(each.name == "lost+found" for each in directory.iterdir())
    except OSError as error:
        return isinstance(error, FileNotFoundError)
