"""Injected bugs that let failing outcomes occupy a participant, or let another instance finish the voter's branch."""

from typing import Any

from raftcoord.node.participants.voters import Voter, Voters
from raftcoord.node.transactions.delivery import Delivery
from raftcoord.node.transactions.retry_queue import RetryQueue
from raftcoord.participants.worker.own_votes import OwnVotes
from raftcoord.participants.worker.queries import OutcomeQueries
from tests.consensus.injected_bugs import both, replacing


def _trust_the_record(self: Voters, name: str, txid: Any) -> Voter | None:
    sessions = self._sessions.all_sessions(name)
    session = sessions[0].votes.take(txid) if sessions else None
    return Voter(session, False) if session is not None and session.keeps_branches else None


no_pause = replacing((RetryQueue, "record_failure", lambda *_: None))
every_node_retries = replacing((Delivery, "is_left_to_leader", lambda *_: False))
every_instance_retries = both(
    replacing((Delivery, "on_query", lambda self, txid, verdict, asker, on_result: on_result(False))),
    replacing((OutcomeQueries, "_begin_attempt", lambda *_: True)),
)
operator_is_ignored = replacing((Delivery, "retry_now", lambda *_: None))
outcome_is_unconditional = replacing((Voters, "take_recorded", _trust_the_record))
condition_is_ignored = replacing((OwnVotes, "_is_voter", lambda *_, was_held: True))
