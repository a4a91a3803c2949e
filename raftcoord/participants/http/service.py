"""The former name of rpc/http_service.py."""

from raftcoord.rpc.http_service import trusted

__all__ = ["trusted"]
