"""Arguments for every operation, each with its form on the wire."""

from __future__ import annotations

from typing import Any

from raftcoord import TxId
from raftcoord.types import State, Verdict

TXID = TxId.new()
GIVEN: dict[str, tuple[tuple[Any, ...], list[Any]]] = {
    "decide": (
        (TXID.hex(), Verdict.COMMIT, ["a", "b"], "", 5000),
        [bytes(TXID), 1, ["a", "b"], "", 5000],
    ),
    "submit": ((TXID, {"a": (1, 2)}, 5000, "completed"), [bytes(TXID), {"a": [1, 2]}, 5000, "completed"]),
    "saga": (
        (TXID, [{"a": 1}, {"b": {"$result": "a.number"}}], 5000, "decided"),
        [bytes(TXID), {"a": 1, "b": {"$result": "a.number"}}, 5000, "decided"],
    ),
    "bind_key": (("a1" * 16, 5000), ["a1" * 16, 5000]),
    "find_key": (("order-1",), ["order-1"]),
    "rebind_keys": (([("a1" * 16, 7, 0)],), [[["a1" * 16, 7, 0]]]),
    "allow_keys": ((), []),
    "call": ((TXID, "a", (1, {"b": 2}), 9000, 5000), [bytes(TXID), "a", [1, {"b": 2}], 9000, 5000]),
    "alive": (([TXID],), [[bytes(TXID)]]),
    "take_back": ((TXID, ["a"], 5000), [bytes(TXID), ["a"], 5000]),
    "finish": ((TXID, ["a"], 5000), [bytes(TXID), ["a"], 5000]),
    "ticket_key": ((), []),
    "poll_outcomes": (("a", [TXID]), ["a", [bytes(TXID)]]),
    "status": ((TXID,), [bytes(TXID)]),
    "status_of_branch": ((TXID, "a"), [bytes(TXID), "a"]),
    "resolve": ((TXID, 5000), [bytes(TXID), 5000]),
    "resolve_branch": ((TXID, "a", 5000), [bytes(TXID), "a", 5000]),
    "await": ((TXID, 5000), [bytes(TXID), 5000]),
    "watch": ((7, "01A2", 5000), [7, "01a2", 5000]),
    "in_flight": ((None, ["a", "b"]), [None, ["a", "b"]]),
    "pause_commits": (("a1" * 16, ["a", "b"]), ["a1" * 16, ["a", "b"]]),
    "complete_many": (({TXID: ["a"]},), [[[bytes(TXID), ["a"]]]]),
    "complete": ((TXID, None), [bytes(TXID), None]),
    "node": ((), []),
    "txns": ((State.ABORTED, 7, TXID), [{"state": "aborted", "limit": 7, "before": bytes(TXID)}]),
    "finished": ((), []),
    "show": ((TXID,), [bytes(TXID)]),
    "trace": ((TXID,), [bytes(TXID)]),
    "damages": ((7, None), [{"limit": 7, "txid": None}]),
    "report_damage": ((TXID, "a", "gone"), [bytes(TXID), "a", "gone"]),
    "report_loss": (("a", [TXID]), ["a", [bytes(TXID)]]),
    "latest_commits": (("a",), ["a"]),
    "finish_branch": ((TXID, "a", Verdict.COMMIT, "ann", "it is paid"), [bytes(TXID), "a", 1, "ann", "it is paid"]),
    "report": (("ledger", "a1" * 16), ["ledger", "a1" * 16]),
    "postponed": ((TXID, "a", "no paper"), [bytes(TXID), "a", "no paper"]),
    "undone": ((TXID, "a"), [bytes(TXID), "a"]),
    "look_up": (("order-1",), ["order-1"]),
    "poll_look_ups": (("a",), ["a"]),
    "look_up_result": (("a", "order-1", ()), ["a", "order-1", []]),
    "acts": ((7, TXID), [{"limit": 7, "before": bytes(TXID)}]),
    "acknowledge": ((TXID, "a", "ann"), [bytes(TXID), "a", "ann"]),
    "acknowledge_all": ((None, 5, "ann"), [None, 5, "ann"]),
    "close": (({TXID: ["a"]}, "ann", "sold"), [[[bytes(TXID), ["a"]]], "ann", "sold"]),
    "record_outcome": (
        (TXID, Verdict.ABORT, ["a"], "ann", "it is in no database"),
        [bytes(TXID), 0, ["a"], "ann", "it is in no database"],
    ),
    "revocations": ((), []),
    "revoke": (([],), [[]]),
    "found": ((), []),
    "record_invitation": (("n4", "invited"), ["n4", "invited"]),
    "change_members": (("add", "n4"), ["add", "n4"]),
    "lower_horizon": (("ann", 0), ["ann", 0]),
    "raise_version": ((), []),
    "participants": (("bank-a",), ["bank-a"]),
    "replace_participant": (("bank-a", None, "ann"), ["bank-a", None, "ann"]),
    "forget_participant": (("bank-a", "ann"), ["bank-a", "ann"]),
    "lock": (
        ("a1" * 16, 1, ["b", "a"], False, "worker", 7, 1000, 5000),
        ["a1" * 16, 1, ["a", "b"], False, "worker", 7, 1000, 5000],
    ),
    "keep_lock": (("a1" * 16, 1, "b2" * 16), ["a1" * 16, 1, "b2" * 16]),
    "unlock": (("a1" * 16, (1, 2)), ["a1" * 16, [1, 2]]),
    "renew": (("a1" * 16, 3, [1, 2]), ["a1" * 16, 3, [1, 2]]),
    "locks": ((7, "a"), [{"limit": 7, "name": "a"}]),
    "hand_over": ((TXID,), [TXID]),
    "lock_token": (("a",), ["a"]),
    "break_lock": (("a", "ann", "she is away"), ["a", "ann", "she is away"]),
}
"""The Python arguments and their wire form, keyed by operation."""
