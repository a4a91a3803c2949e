"""A cluster.yaml for one node."""

from pathlib import Path

from raftcoord.config import Config
from raftcoord.processes.ports import find_free_ports


def write_config(directory: Path, *, http: bool) -> Config:
    """Write the file of the cluster ``shop``, whose node ``n1`` uses free ports and the directory ``data``."""
    peer, client, web = (f"'127.0.0.1:{port}'" for port in find_free_ports(3))
    node = f"name: n1, peer: {peer}, client: {client}"
    if http:
        node += f", http: {web}"
    (directory / "cluster.yaml").write_text(f"cluster: shop\ndata_dir: data\nnodes: [{{{node}}}]\n")
    return Config.load(directory / "cluster.yaml")
