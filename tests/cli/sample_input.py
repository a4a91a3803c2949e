"""A payload and a cluster.yaml for the tests of ``raftcoord submit``."""

PAY = '{"branches": {"bank-a": "pay"}}'
CONFIG = """cluster: demo
data_dir: data
nodes:
  - {{name: n1, peer: 127.0.0.1:1, client: {address}}}
"""
