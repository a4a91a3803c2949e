"""The rights of each role for each operation, compared with docs/reference/roles.md."""

import asyncio
import re
from typing import Any

from raftcoord import limits
from raftcoord.api.operations import OPERATIONS, Operation
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.dial import connect
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Role
from tests.api.sample_requests import GIVEN
from tests.node.local_consensus import Log
from tests.node.world import Caller, End, Served, new_txid, serving
from tests.support.pages import check_generated
from tests.tls.world import Keys

HEAD = """# Roles

With TLS, roles grant access. The role is part of a certificate or token: `raftcoord certs issue ROLE:NAME`. \
A client is a program, an operator is a person, and an observer only reads.

`yes` means that the role may do this, `-` that the node refuses it, and `own` that the role may do it only for its \
own branches.

"""
GROUPS = {
    "Submit, run and abort transactions": (
        "decide submit saga bind_key call alive take_back finish ticket_key resolve"
    ),
    "Take locks, and pause commits for a snapshot": "lock keep_lock unlock renew pause_commits",
    "Read outcomes, keys, nodes, locks and the audit log": (
        "find_key status await watch in_flight node txns finished show trace damages look_up acts revocations "
        "participants locks"
    ),
    "Finish a database's branches, and report its damage and jobs": (
        "poll_outcomes complete complete_many report_damage latest_commits poll_look_ups look_up_result"
    ),
    "Resolve a branch, and report its problems and lost commits": "resolve_branch report report_loss",
    "Follow outcomes as a participant": "status_of_branch postponed undone",
    "Retry a participant's failing outcomes": "retry_outcomes",
    "List prepared branches, and read their payloads": "list_prepared read_prepared",
    "Repair transactions and keys, and acknowledge damage": (
        "acknowledge acknowledge_all close record_outcome finish_branch release_held rebind_keys allow_keys "
        "lower_horizon"
    ),
    "Break locks, and read their fencing tokens": "break_lock lock_token",
    "Change nodes and participants, upgrade, and revoke certificates": (
        "found change_members record_invitation revoke raise_version replace_participant forget_participant"
    ),
}
"""The operations in each row of the page. All operations of a row must have the same permissions."""
OWN, OTHER = "a", "b"


class SilentParticipant(End):
    """A participant that gets outcomes, and never replies."""

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        pass

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        pass


async def connect_as(served: Served, keyring: Keyring, role: Role) -> Caller:
    """Return a connection of a principal with this role."""
    is_participant = role is Role.PARTICIPANT
    conn, _ = await connect(
        "127.0.0.1",
        served.node.client_port,
        SilentParticipant(),
        role="participant" if is_participant else "client",
        details={"name": OWN, "instance": "1"},
        max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX,
        label=role.value,
        timeout=5,
        tls=keyring.dialer("n1"),
    )
    return Caller(conn)


def asked_with(operation: Operation[Any, Any], branch: str) -> list[Any]:
    """Return the parameters of an operation on the wire, with an unknown transaction and a short timeout."""

    def put(value: Any) -> Any:
        if isinstance(value, bytes):
            return bytes(new_txid())
        if isinstance(value, list):
            return [put(each) for each in value]
        return branch if value == "a" else 1 if value == 5000 else value

    given = [bytes(new_txid()), [branch]] if operation.name == "complete" else GIVEN[operation.name][1]
    return [put(each) for each in given]


async def probe_permission(caller: Caller, operation: Operation[Any, Any], role: Role) -> str:
    """Return the node's answer: "yes", "own" (only for the branch with the principal's name) or "-"."""
    method = operation.method_for(role) or operation.method

    async def is_refused(branch: str, words: str) -> bool:
        (answer,) = await asyncio.gather(caller.begin(method, *asked_with(operation, branch)), return_exceptions=True)
        is_error = isinstance(answer, RpcError)
        assert not is_error or answer.code != "internal", answer
        return is_error and re.search(words, answer.message) is not None

    # For a participant, status is the status of its branch.
    if await is_refused(OWN, "may not ask for|unknown method|takes the parameters"):
        return "-"
    return "own" if await is_refused(OTHER, "its own only") else "yes"


async def test_role_permissions_match_table_and_docs(keys: Keys) -> None:
    found: dict[str, dict[Role, str]] = {each.name: {} for each in OPERATIONS}
    async with serving(Log("n1"), certificates=keys.directory) as (served,):
        for role in Role:
            caller = await connect_as(
                served, Keyring(keys.of(f"{role.value}:{'n1' if role is Role.NODE else OWN}")), role
            )
            for operation in OPERATIONS:
                found[operation.name][role] = await probe_permission(caller, operation, role)
                allowed = operation.method_for(role) is not None
                assert (found[operation.name][role] != "-") is allowed, (role, operation.name)
    assert sorted(" ".join(GROUPS.values()).split()) == sorted(found)
    rows = [f"| action | {' | '.join(role.value for role in Role)} |", "| --- |" + " --- |" * len(Role)]
    for action, names in GROUPS.items():
        permissions = {" | ".join(found[name][role] for role in Role) for name in names.split()}
        assert len(permissions) == 1, action
        rows.append(f"| {action} | {permissions.pop()} |")
    check_generated("roles", HEAD + "\n".join(rows) + "\n")
