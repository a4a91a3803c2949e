"""Decisions that a test appends to the log."""

from raftcoord.core.tables.decisions import Decide
from raftcoord.types import TxId, Verdict


def decided(txid: TxId, verdict: Verdict = Verdict.COMMIT, *branches: str) -> Decide:
    return Decide(txid, verdict, branches, "" if verdict else "sold out", "", txid.ms)
