"""``python -m raftcoord.resolver CLUSTER_YAML...``: the resolver's process.

For each cluster it prints ``raftcoord resolver CLUSTER ready: ...`` on stdout. It logs to stderr, and runs until
SIGTERM or SIGINT. If it cannot start, it prints one sentence on stderr. Exit codes: 0 stopped by a signal, 2 wrong
arguments or cluster.yaml, 1 any other failure.
"""

from __future__ import annotations

import sys

from raftcoord.config import load_clusters
from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.resolver.serve import serve

USAGE = "usage: python -m raftcoord.resolver CLUSTER_YAML..."


def main(arguments: list[str]) -> int:
    """Run until stopped. Returns the exit code."""
    if not arguments:
        print(USAGE, file=sys.stderr)
        return 2
    try:
        serve(load_clusters(arguments), lambda ready: print(ready, flush=True))
    except RaftcoordError as error:
        print(f"resolver: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
