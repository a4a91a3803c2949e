"""The former name of ``raftcoord.resolver``: its modules can still be imported from here."""

import sys

from raftcoord.resolver import listing, resource, rules, serve, sweep

__all__ = ["listing", "resource", "rules", "serve", "sweep"]

for _module in (listing, resource, rules, serve, sweep):
    sys.modules[_module.__name__.replace("raftcoord.", "raftcoord.databases.", 1)] = _module
