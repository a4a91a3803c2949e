"""A cluster of one node for the tests of your program, in the process that runs them.

    with raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.fail_next("after-decision")
        ...  # the outcome of the next transaction is in doubt

It is the real node with a real ledger, and real clients over TCP. For pytest there are fixtures:
``raftcoord.testing.plugin``.
"""

from __future__ import annotations

import atexit
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from raftcoord._internal.portable import require_unix

if TYPE_CHECKING:
    from raftcoord.testing.one_node import OneNodeCluster

__all__ = ["OneNodeCluster", "cluster"]

_NONE: Final[Mapping[str, str]] = MappingProxyType({})


@contextmanager
def cluster(resources: Mapping[str, str] = _NONE) -> Iterator[OneNodeCluster]:
    """A running cluster. It stops at the end of the block, and its data is deleted.

    ``resources``: the URLs of databases, by the names of their branches. The tables for their markers are created, and
    a resolver finishes branches that programs leave prepared. Raises ConfigError or Unavailable if a database
    cannot take part.
    """
    require_unix("the node of a test cluster")
    from raftcoord.testing.one_node import OneNodeCluster

    with _directory() as directory, OneNodeCluster(directory, resources) as made:
        yield made


@contextmanager
def _directory() -> Iterator[Path]:
    """A temporary directory. A forked child does not delete it, unlike one of ``tempfile.TemporaryDirectory``."""
    made, owner = Path(mkdtemp(prefix="raftcoord-")), os.getpid()

    def delete() -> None:
        if os.getpid() == owner:
            shutil.rmtree(made, ignore_errors=True)

    atexit.register(delete)
    try:
        yield made
    finally:
        atexit.unregister(delete)
        delete()


def __getattr__(name: str) -> Any:
    """``OneNodeCluster`` imports the node, so it is imported at its first use."""
    if name != "OneNodeCluster":
        raise AttributeError(f"module 'raftcoord.testing' has no attribute {name!r}")
    from raftcoord.testing import one_node

    globals()[name] = one_node.OneNodeCluster
    return one_node.OneNodeCluster
