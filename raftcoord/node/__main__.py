"""``python -m raftcoord.node CLUSTER_YAML NAME`` runs one node."""

import sys

from raftcoord.node.startup import importing_node

if __name__ == "__main__":
    with importing_node():
        from raftcoord.node.main import main
    sys.exit(main(sys.argv[1:]))
