"""Checks each key under every time that it may have had, and binds the unpaid ones to a new time.

A key's times are the one that its line has, the one in the ledger, and any under which a participant has committed or
prepared it. The last are found because the end of a txid depends only on the key and the attempt (api/key_txids.py).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.admin.keys.check import ATTEMPTS_MAX, KeyCheck, Track
from raftcoord.admin.keys.evidence import KeyReader
from raftcoord.admin.keys.judgement import Judgement, KeyState
from raftcoord.api import operations
from raftcoord.api.answers import UnreadableAnswer, is_time_ms
from raftcoord.api.key_txids import SubmitKey, compute_key_digest, compute_txid_tail
from raftcoord.client.synchronous import Client
from raftcoord.types import TxId

_TIME_BYTES: Final = 6


class KeyedRequest(NamedTuple):
    """A request's key, the time with which it was submitted or None, and its participants."""

    key: str
    created_ms: int | None
    participants: Collection[str]


class FileCheck:
    """One check of ``requests``. ``run`` fills in the results, which are keyed by the keys.

    The participants' records are searched from ``since_ms`` on. By default, that is the earliest time of the requests.

    Attributes:
        judgements: The result for each key, under all its times.
        next_times_ms: For an unpaid key that is bound to a time under which it can run, that time.
        unexplained: As in KeyCheck.
    """

    def __init__(
        self, client: Client, reader: KeyReader, requests: Sequence[KeyedRequest], since_ms: int | None, track: Track
    ) -> None:
        self.judgements: dict[str, Judgement] = {}
        self.next_times_ms: dict[str, int] = {}
        self.unexplained: set[TxId] = set()
        self._client = client
        self._reader = reader
        self._requests = requests
        self._since_ms = min(each.created_ms or 0 for each in requests) if since_ms is None else since_ms
        self._track = track
        self._bound_ms: dict[str, int | None] = {}
        self._committed_ms: dict[str, int] = {}

    def run(self) -> None:
        """Judge all keys. Raises Unavailable without a majority of the nodes."""
        for request in self._track(self._requests, "Looking up keys"):
            self._bound_ms[request.key] = self._client.admin.find_key(request.key).created_ms
        found_ms = self._search_participants()
        keys = {}
        for key, created_ms, _ in self._requests:
            times_ms = dict.fromkeys((created_ms, self._bound_ms[key], found_ms.get(key)))
            keys[key] = [SubmitKey(key, each) for each in times_ms if each is not None]
        participants = {each: request.participants for request in self._requests for each in keys[request.key]}
        check = KeyCheck(self._reader, participants, self._track)
        check.run()
        self.unexplained = check.unexplained
        for request in self._requests:
            by_time = {each.created_ms: check.judgements[each] for each in keys[request.key]}
            self.judgements[request.key] = self._combine(request, by_time)

    def rebind(self, keys: Iterable[str]) -> None:
        """Bind the unpaid ``keys`` to a new time, unless they have one, and put it into ``next_times_ms``.

        A committed key that the ledger lacks gets the time of its commit, so that it cannot run under another.
        """
        waiting = [key for key in keys if key not in self.next_times_ms]
        waiting += [key for key in self._committed_ms if self._bound_ms[key] is None]
        for at in range(0, len(waiting), limits.KEYS_PER_COMMAND_MAX):
            part = waiting[at : at + limits.KEYS_PER_COMMAND_MAX]
            checked = [
                (compute_key_digest(key).hex(), self._bound_ms[key] or 0, self._committed_ms.get(key, 0))
                for key in part
            ]
            response = self._client.ask(operations.REBIND_KEYS, checked)
            times_ms = response.get("times_ms")
            if not isinstance(times_ms, list) or len(times_ms) != len(part) or not all(map(is_time_ms, times_ms)):
                raise UnreadableAnswer(response)
            for key, created_ms in zip(part, times_ms, strict=True):
                if key not in self._committed_ms:
                    self.next_times_ms[key] = created_ms

    def _search_participants(self) -> dict[str, int]:
        """Return a time under which each key is committed or prepared. One is enough to keep a key from running."""
        # The prepared branches come first, because one can commit between the two reads.
        txids = chain(self._reader.iter_prepared(), self._reader.iter_committed(self._since_ms, limits.TIME_MS_MAX))
        times_by_tail = {txid[_TIME_BYTES:]: txid.ms for txid in txids}
        found_ms: dict[str, int] = {}
        remaining = [each.key for each in self._requests]
        for attempt in self._track(range(ATTEMPTS_MAX), "Searching the participants for the keys"):
            if not (times_by_tail and remaining):
                break
            for key in remaining:
                if (created_ms := times_by_tail.pop(compute_txid_tail(key, attempt), None)) is not None:
                    found_ms[key] = created_ms
            remaining = [key for key in remaining if key not in found_ms]
        return found_ms

    def _combine(self, request: KeyedRequest, by_time: Mapping[int, Judgement]) -> Judgement:
        for created_ms, judgement in by_time.items():
            if judgement.state is KeyState.COMMITTED:
                self._committed_ms[request.key] = created_ms
                is_expected = judgement.reason or request.created_ms in (None, created_ms)
                return (
                    judgement if is_expected else judgement._replace(reason=f"it committed with the time {created_ms}")
                )
        bound_ms = self._bound_ms[request.key]
        has_new_time = bound_ms is not None and bound_ms != request.created_ms and by_time[bound_ms].can_commit
        for created_ms, judgement in by_time.items():
            if judgement.state is KeyState.UNKNOWN and not (has_new_time and created_ms == bound_ms):
                return judgement
        if request.created_ms is None and bound_ms is None:
            doubt = self._reader.describe_doubt_since(self._since_ms, request.participants)
        else:
            doubt = self._reader.describe_unreadable()
        if doubt:
            return Judgement(KeyState.UNKNOWN, doubt)
        if has_new_time and bound_ms is not None:
            self.next_times_ms[request.key] = bound_ms
        return Judgement(KeyState.NOT_COMMITTED)
