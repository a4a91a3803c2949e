"""Judges whether a key has committed, from the records of its attempts. This module performs no I/O.

A key may run again under a new time only if both of these are proved:

- No attempt can commit in the future. Either the ledger has a refusal, at which every caller stops, or it returns
  FORGOTTEN. All attempts share one time, so it then decides none of them.
- No attempt has committed. A commit needs every participant's vote, and a yes vote leaves a record until it is pruned.
  A read-only vote leaves none, so a commit that changed nothing anywhere counts as not committed.

An abort in the ledger concerns only one attempt, even if an operator has recorded it.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from raftcoord.core.participant import BranchState
from raftcoord.types import State, TxId


class KeyState(enum.StrEnum):
    """The result for a key. The values appear in JSON output."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    """The key has not committed, and never can."""
    UNKNOWN = "unknown"


class Attempt(NamedTuple):
    """An attempt's state in the ledger, and in each participant that was read."""

    txid: TxId
    state: State
    is_refused: bool
    branches: Mapping[str, BranchState]

    def list_branches(self, state: BranchState) -> list[str]:
        """Return the participants whose branch is in ``state``."""
        return [name for name, found in self.branches.items() if found is state]


class KeyEvidence(NamedTuple):
    """The records of a key.

    Attributes:
        participants: The participants that the request names, and any others in which it may have run.
        attempts: The attempts in order. The last is a commit, or follows all that have left a record.
        doubts: Why the records may be incomplete, each with the operator's next step.
    """

    participants: Collection[str]
    attempts: Sequence[Attempt]
    doubts: Sequence[str] = ()


class Judgement(NamedTuple):
    """A key's state.

    For UNKNOWN, and for a commit that may be partial, ``reason`` gives the cause and the operator's next step.
    ``can_commit`` is true if the key is UNKNOWN only because it can still run under its time.
    """

    state: KeyState
    reason: str = ""
    can_commit: bool = False
    is_partial: bool = False


def judge_key(evidence: KeyEvidence) -> Judgement:
    """Return what ``evidence`` proves about a key."""
    attempts = evidence.attempts
    if any(attempt.state is State.COMMITTED for attempt in attempts):
        return Judgement(KeyState.COMMITTED)
    for attempt in attempts:
        if reason := _describe_unfinished(attempt):
            return Judgement(KeyState.UNKNOWN, reason)
    if any(attempt.list_branches(BranchState.COMMITTED) for attempt in attempts):
        return Judgement(KeyState.COMMITTED)
    if evidence.doubts:
        return Judgement(KeyState.UNKNOWN, evidence.doubts[0])
    if _can_still_commit(attempts):
        reason = "it can still commit. Submit it with its original time, and not with a new one"
        return Judgement(KeyState.UNKNOWN, reason, can_commit=True)
    for name in evidence.participants:
        if any(attempt.branches[name] is BranchState.EXPIRED for attempt in attempts):
            return Judgement(KeyState.UNKNOWN, describe_pruning(name))
    return Judgement(KeyState.NOT_COMMITTED)


def describe_partial_commit(txid: TxId, branches: Mapping[str, BranchState]) -> str:
    """Return advice if one participant has committed ``txid`` and another has no record of it, and otherwise ""."""
    committed = ", ".join(name for name, state in branches.items() if state is BranchState.COMMITTED)
    missing = ", ".join(name for name, state in branches.items() if state is BranchState.UNKNOWN)
    if not (committed and missing):
        return ""
    return (
        f"its attempt {txid} is committed in {committed}, but has no record in {missing}. Unless that part was "
        "read-only, the request may be half done. Do not submit it again; compare the participants' data"
    )


def describe_pruning(name: str) -> str:
    """Return advice for a key whose records participant ``name`` may have deleted."""
    return f"participant {name} has pruned its records of that time. Look for the request in your own data"


def _describe_unfinished(attempt: Attempt) -> str:
    """Return advice if the attempt has a prepared branch or contradictory records, and otherwise ""."""
    committed = ", ".join(attempt.list_branches(BranchState.COMMITTED))
    if committed and (attempt.state is State.ABORTED or attempt.list_branches(BranchState.ABORTED)):
        return (
            f"its attempt {attempt.txid} is committed in {committed}, but aborted elsewhere. Do not submit it again; "
            "make the participants' data match by hand"
        )
    if prepared := ", ".join(attempt.list_branches(BranchState.PREPARED)):
        return (
            f"its attempt {attempt.txid} is still prepared in {prepared}. Run `raftcoord doctor --audit` with the same "
            "participants, and follow its advice. Then let the participants finish, and repeat this check"
        )
    return ""


def _can_still_commit(attempts: Sequence[Attempt]) -> bool:
    is_refused = False
    for attempt in attempts:
        if attempt.state is not State.ABORTED:
            return attempt.state is State.UNDECIDED and not is_refused
        is_refused = attempt.is_refused
    return True
