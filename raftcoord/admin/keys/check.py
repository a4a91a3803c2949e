"""Checks the keys of a file in both directions: from each key to its records, and from the records to the keys.

The first search stops after a run of attempts that left no record. A submit with locks can leave a longer run, because
a participant that votes no is not sent the abort. So the participants' branches that have the time of an unpaid key,
and that no key explains, are compared with the later attempts of those keys.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from raftcoord.admin.keys.evidence import KeyReader
from raftcoord.admin.keys.judgement import Judgement, KeyState, describe_partial_commit, judge_key
from raftcoord.api.key_txids import SubmitKey
from raftcoord.core.participant import BranchState
from raftcoord.types import State, TxId

ATTEMPTS_MAX: Final = 2_000
"""How many attempts of a key are compared with the unexplained branches.

If a key has committed in a later attempt, its line is printed, and the commit is reported as unexplained.
"""

_COMMITS_PER_QUERY: Final = 500

Track = Callable[[Collection[Any], str], Iterable[Any]]
"""Yields the items of a collection, and shows the progress under a label."""


class KeyCheck:
    """One check of ``requests``, which has the participants of each key. ``run`` fills in the results.

    Attributes:
        judgements: The result for each key.
        unexplained: The committed or prepared transactions that have the time of an unpaid key, but belong to no key.
    """

    def __init__(self, reader: KeyReader, requests: Mapping[SubmitKey, Collection[str]], track: Track) -> None:
        self.judgements: dict[SubmitKey, Judgement] = {}
        self.unexplained: set[TxId] = set()
        self._reader = reader
        self._requests = requests
        self._track = track
        self._explained: dict[TxId, SubmitKey] = {}
        """The committed and prepared attempts that were found."""

    def run(self) -> None:
        """Judge all keys. Raises Unavailable without a majority of the nodes."""
        for key in self._track(self._requests, "Checking keys"):
            self._judge(key)
        self._list_unexplained_branches()
        for key, attempt in self._search_later_attempts().items():
            self._judge(key, attempt)
        unpaid_times = {key.created_ms for key in self._list_unpaid()}
        self.unexplained = {txid for txid in self.unexplained if txid.ms in unpaid_times}
        self._note_partial_commits()

    def _judge(self, key: SubmitKey, known_attempt: int = 0) -> None:
        evidence = self._reader.read(key, self._requests[key], known_attempt)
        self.judgements[key] = judge_key(evidence)
        for attempt in evidence.attempts:
            states = attempt.branches.values()
            if attempt.state is State.COMMITTED or BranchState.COMMITTED in states or BranchState.PREPARED in states:
                self._explained[attempt.txid] = key

    def _list_unpaid(self) -> list[SubmitKey]:
        return [key for key, judgement in self.judgements.items() if judgement.state is KeyState.NOT_COMMITTED]

    def _list_unexplained_branches(self) -> None:
        """Fill in ``unexplained``. A key becomes unknown if the list for its time may be incomplete."""
        unpaid = self._list_unpaid()
        times = {key.created_ms for key in unpaid}
        if not times:
            return
        # The prepared branches come first, because one can commit between the two reads.
        prepared = self._reader.iter_prepared()
        self.unexplained = {txid for txid in prepared if txid.ms in times and txid not in self._explained}
        doubts: dict[int, str] = {}
        for created_ms in self._track(sorted(times), "Reading the participants' commits"):
            committed = self._reader.iter_committed(created_ms, created_ms + 1)
            self.unexplained.update(txid for txid in committed if txid not in self._explained)
            doubts[created_ms] = self._reader.describe_missing_records(created_ms)
        for key in unpaid:
            if doubt := doubts[key.created_ms]:
                self.judgements[key] = Judgement(KeyState.UNKNOWN, doubt)

    def _search_later_attempts(self) -> dict[SubmitKey, int]:
        """Remove the attempts of unpaid and unknown keys from ``unexplained``, and return each key's last one."""
        times = {txid.ms for txid in self.unexplained}
        suspects = [
            key
            for key, judgement in self.judgements.items()
            if judgement.state is not KeyState.COMMITTED and key.created_ms in times
        ]
        found: dict[SubmitKey, int] = {}
        if not suspects:
            return found
        for attempt in self._track(range(ATTEMPTS_MAX), "Searching later attempts"):
            for key in suspects:
                if (txid := key.txid(attempt)) in self.unexplained:
                    self.unexplained.remove(txid)
                    found[key] = attempt
            if not self.unexplained:
                break
        return found

    def _note_partial_commits(self) -> None:
        txids = [
            txid
            for txid, key in self._explained.items()
            if self.judgements[key].state is KeyState.COMMITTED and len(self._requests[key]) > 1
        ]
        for at in range(0, len(txids), _COMMITS_PER_QUERY):
            page = txids[at : at + _COMMITS_PER_QUERY]
            states = self._reader.read_states(page)
            for txid in page:
                key = self._explained[txid]
                branches = {name: states[name][txid] for name in self._requests[key] if name in states}
                if BranchState.UNKNOWN in branches.values() and (writers := self._reader.fetch_writers(txid)):
                    branches = {name: state for name, state in branches.items() if name in writers}
                if reason := describe_partial_commit(txid, branches):
                    self.judgements[key] = Judgement(KeyState.COMMITTED, reason, is_partial=True)
