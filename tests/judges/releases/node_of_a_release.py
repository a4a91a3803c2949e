"""``python -m tests.judges.releases.node_of_a_release CLUSTER_YAML NAME``: node NAME, as the release that was
chosen for it.
"""

import os
import sys
from pathlib import Path

MODULE = "tests.judges.releases.node_of_a_release"
FIRST = "RAFTCOORD_FIRST_RELEASE"
"""The variable with the source of the release that runs where none was chosen."""

_FOUND_AT_VERSION = """
from raftcoord.node import retention

retention.highest_common_version = lambda others: {version}
"""


def found_at_version(version: int, source: Path) -> Path:
    """Make the previous release, which is in ``source``, found its clusters at ``version``. Return ``source``.

    A cluster stays at that version until someone runs ``raftcoord upgrade``. The nodes still support the later ones.
    """
    (source / "sitecustomize.py").write_text(_FOUND_AT_VERSION.format(version=version), encoding="utf-8")
    return source


def choose(config: Path, name: str, source: Path) -> None:
    """From its next start on node ``name`` runs the release in the folder ``source``."""
    _chosen(config, name).write_text(str(source), encoding="utf-8")


def chosen_for(config: Path, name: str) -> Path:
    """The source of the release that it runs."""
    chosen = _chosen(config, name)
    return Path(chosen.read_text(encoding="utf-8") if chosen.exists() else os.environ[FIRST])


def _chosen(config: Path, name: str) -> Path:
    return config.with_name(f"release-of-{name}")


def main() -> None:
    """Become that node."""
    os.environ["PYTHONPATH"] = str(chosen_for(Path(sys.argv[1]), sys.argv[2]))
    # -P: not what lies in the working directory, which may be a release as well.
    os.execv(sys.executable, [sys.executable, "-P", "-m", "raftcoord.node", *sys.argv[1:]])


if __name__ == "__main__":
    main()
