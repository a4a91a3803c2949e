"""While commits wait for a lost standby, the resolver leaves one session on the server."""

from dataclasses import replace

import pytest

from raftcoord import COMMIT
from tests.databases.nodes import Nodes
from tests.databases.prepared_branches import leave, new_name
from tests.resolver.lost_standby import TIME_LIMIT_MS, Replicated, replicated
from tests.resolver.sweeps import QUICK, Look
from tests.support.until import until

__all__ = ["replicated"]


@pytest.mark.slow("it starts two servers, and waits for a time limit")
def test_resolver_leaves_one_session_and_resumes(replicated: Replicated, nodes: Nodes, looking: Look) -> None:
    bank, name = replicated.bank, new_name()
    resource = looking(bank, name, bounds=replace(QUICK, listing_ms=2 * TIME_LIMIT_MS, settle_ms=0)).resource
    until(resource.look)
    gids = [leave(bank, nodes.gid(name), 0) for _ in range(4)]
    for gid in gids:
        nodes.client.decide(gid.txid, COMMIT, [name])
    with replicated.without_standby():
        until(lambda: resource.look() is None and replicated.count_waiting())
        for _ in range(3):
            resource.look()
        assert replicated.count_waiting() == 1
        assert "synchronous standby" in resource.status.trouble
    until(lambda: resource.look(thorough=True) and not any(nodes.outstanding(gid.txid) for gid in gids))
    assert (bank.prepared(), resource.status.trouble) == ([], "")
