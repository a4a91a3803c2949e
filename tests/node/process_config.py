"""The cluster.yaml of a node that runs as a process."""

from pathlib import Path


def write_config(directory: Path, peer: int, client: int, cluster: str = "demo") -> Path:
    path = directory / "cluster.yaml"
    path.write_text(
        f"cluster: {cluster}\ndata_dir: data\nnodes:\n"
        f'  - {{name: n1, peer: "127.0.0.1:{peer}", client: "127.0.0.1:{client}"}}\n'
    )
    return path
