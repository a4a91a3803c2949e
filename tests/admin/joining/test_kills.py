"""After kill -9 at any stage of a join, on either side, repeating the same commands completes it."""

import signal
from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, State, TxId
from tests.admin.joining.site import Kill, running, token_of
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts nodes and commands")]

WRITE = "_internal.files.permissions.replace_file"
INVITER = "admin.joining.inviter._Inviter"
STAGES: dict[str, Kill] = {
    "invite: authority half created": (WRITE, 3),
    "invite: certificates half issued": ("processes.certificates.ensure_certificates", 1),
    "invite: first node stopping": ("processes.local_process.LocalProcess.wait_stopped", 1),
    "invite: configuration rewritten": ("processes.local_cluster.LocalCluster.start_all", 1),
    "invite: first node starting": ("processes.readiness.wait_ready", 1),
    "invite: first node restarted": ("admin.joining.first_node._start", 1),
    "invite: invitation logged": ("admin.joining.invitation.store", 1),
    "invite: token printed": (f"{INVITER}._wait_until_used", 1),
    "invite: request received": (f"{INVITER}._respond", 2),
    "invite: certificate signed": ("admin.joining.invitation.store", 2),
    "invite: token used": (f"{INVITER}._record", 2),
    "invite: node not added": ("client.admin.AsyncAdmin.add_node", 1),
    "invite: node votes": ("admin.joining.invitation.delete", 1),
    "join: token checked": (WRITE, 1),
    "join: key stored": ("admin.joining.joiner._exchange", 2),
    "join: request sent": ("admin.joining.joiner._receive", 4),
    "join: certificate received": (WRITE, 2),
    "join: configuration stored": (WRITE, 3),
    "join: certificate stored": (WRITE, 6),
    "join: node not started": ("node.main.run", 1),
    "join: data created": ("node.main._serve", 1),
    "join: node is a learner": ("consensus.identity.Identities.set_members", 1),
    "join: node catches up": ("core.tables.members.ClusterMembers.change", 1),
    "join: node votes": ("core.tables.members.ClusterMembers.change", 3),
}
IN_EVERY_RUN = ("invite: configuration rewritten", "invite: token used", "join: certificate received")


@pytest.mark.parametrize(
    "stages",
    [
        pytest.param(IN_EVERY_RUN, id="three stages"),
        *(pytest.param([stage], id=stage, marks=pytest.mark.nightly) for stage in STAGES),
    ],
)
def test_join_completes_when_killed_invite_or_join_is_run_again(stages: list[str], tmp_path: Path) -> None:
    of_inviter, of_joiner = ((STAGES[s] for s in stages if s[0] == "i"), (STAGES[s] for s in stages if s[0] == "j"))
    with running(tmp_path) as site:
        while not (token := token_of(inviter := site.start(site.invite(), next(of_inviter, None)))):
            assert inviter.wait() == -signal.SIGKILL
        kill = next(of_joiner, None)
        joiner = site.start(site.join("second", token), kill)

        def is_done() -> bool:
            return inviter.poll() == 0 and kill is None

        while not is_done():
            until(lambda: is_done() or inviter.poll() or joiner.poll(), "a command ends")  # noqa: B023
            assert len(site.processes) < 10
            if inviter.poll():
                assert inviter.returncode == -signal.SIGKILL
                inviter = site.start(site.invite(), next(of_inviter, None))
                assert token_of(inviter) == token
            elif joiner.poll():
                kill = next(of_joiner, None) if joiner.returncode == -signal.SIGKILL else kill
                joiner = site.start(site.join("second", token), kill)

        assert sum(each.poll() == -signal.SIGKILL for each in site.processes) == len(stages)
        with Client.from_config(site.first) as client:
            assert until(lambda: client.decide(TxId.new(), COMMIT).committed, "both nodes commit")
            assert client.resolve(site.txid).state is State.COMMITTED
            members = client.admin.node_info()["members"]
        assert [(each["name"], each["voter"]) for each in members] == [("n1", True), ("n2", True)]
        assert sum("n2 joins" in line for line in site.audit_log()) == 1
