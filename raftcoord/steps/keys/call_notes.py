"""Records which attempts of a key have called which participants; see client/txn/keyed_calls.py.

A note is a row in rc_attempts. It is committed outside of the transaction, so it survives a crash. It has no request
key, and a hash instead of a txid, so no release lists it as a failed attempt. Workers delete it when it is due.
"""

from collections.abc import Callable
from enum import StrEnum
from hashlib import sha256
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.concurrency.user_code import start_in_thread
from raftcoord._internal.env import monotonic
from raftcoord.errors import ConfigError, Unavailable
from raftcoord.steps.home.states import RequestId
from raftcoord.steps.home.store import Store

POOLER_WAIT_S: Final = 1.0
"""How long a call waits for one of a pooler's connections (s)."""
_FULL_POOLER_WAIT_S: Final = 0.03
_FULL_POOLER_S: Final = 10.0
"""How long the shorter wait applies after a wait has timed out (s)."""


class NotesUnavailable(Unavailable):
    """A privilege is missing, or the pooler is full. A call can proceed without notes, but a refusal is not final."""

    def __init__(self, why: str) -> None:
        super().__init__(f"the participant's refusal may be due to another attempt of this key, because {why}")


class CallState(StrEnum):
    """The state of a call's reservation. The values are stored."""

    SENT = "sent"
    """The participant may hold a reservation."""
    DECLINED = "declined"
    """The participant has never held one."""
    RELEASED = "released"
    """The participant may have held one, and has applied the abort."""


class CallNote(NamedTuple):
    """One attempt's call of one participant. ``deadline_ms`` is the end of its timeout, by the database's clock."""

    state: CallState
    txid: str
    deadline_ms: int
    participant: str

    def format(self) -> str:
        return " ".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> CallNote:
        state, txid, deadline_ms, participant = text.split(" ", 3)
        return cls(CallState(state), txid, int(deadline_ms), participant)


class CallNotes:
    """The notes of one key in one cluster. Another cluster could not tell the outcome of their transactions.

    The methods block, and raise Unavailable. Each returns all notes of the key. ``has_connection`` returns whether the
    transaction has enlisted a connection. If it has not, a wait for a pooler ends after ``wait_max_s``, unless it is
    extended.
    """

    def __init__(
        self, store: Store, cluster: str, request: RequestId, has_connection: Callable[[], bool], wait_max_s: float
    ) -> None:
        self._store = store
        self._group = _hash(cluster, *request)
        self._has_connection = has_connection
        self._wait_max_s = wait_max_s
        self._extended_until = 0.0

    def extend_wait(self, seconds: float) -> None:
        """Let a transaction without a connection wait for the pooler until ``seconds`` from now."""
        self._extended_until = monotonic() + seconds

    def read(self) -> list[CallNote]:
        return self._read_after(lambda: None)

    def add(self, note: CallNote) -> list[CallNote]:
        kept_ms = self._store.kept_ms
        notes = self._read_after(lambda: self._write(note, note.state, kept_ms))
        own = next((each for each in notes if each.txid == note.txid and each.participant == note.participant), note)
        if own == note:
            return notes
        # The transaction repeats a call that has not reached the participant.
        return self._read_after(lambda: self._write(note, note.state, kept_ms, own))

    def end(self, note: CallNote, state: CallState) -> list[CallNote]:
        """Change the state of a SENT note. It is kept for the running calls that its reservation may have refused."""
        return self._read_after(lambda: self._write(note, state, limits.TIMEOUT_MS_MAX, note))

    def _write(self, note: CallNote, state: CallState, kept_ms: int, old: CallNote | None = None) -> None:
        text = note._replace(state=state).format()
        replaced = None if old is None else old.format()
        due_ms = max(self._store.now_ms(), note.deadline_ms) + kept_ms
        self._store.write_call_note(self._group, _hash(note.txid, note.participant), text, due_ms, replaced)

    def _read_after(self, write: Callable[[], None]) -> list[CallNote]:
        store = self._store

        def write_and_read() -> list[CallNote]:
            try:
                with store.convert_errors():
                    write()
                    return [CallNote.parse(text) for text in store.read_call_notes(self._group)]
            except ConfigError as error:
                raise NotesUnavailable(f"the attempts cannot be recorded: {error}") from None

        if not store.is_pooled:
            return write_and_read()
        # Transactions that fill the pool would otherwise wait for each other until they time out. A function can also
        # occupy a connection that it has not enlisted, so every wait has a limit. It gets the longer limit, because
        # only the notes protect it from its duplicates.
        was_full = monotonic() < store.pooler_full_at + _FULL_POOLER_S
        if has_connection := self._has_connection():
            wait_s = _FULL_POOLER_WAIT_S if was_full else POOLER_WAIT_S
        else:
            wait_s = max(min(POOLER_WAIT_S, self._wait_max_s), self._extended_until - monotonic())
        try:
            notes: list[CallNote] = start_in_thread(write_and_read).result(wait_s)
        except TimeoutError:
            if has_connection and not was_full:  # on a slow link, the shorter wait would otherwise renew itself
                store.pooler_full_at = monotonic()
            why = "the pooler had no free connection to record the attempts; retry, and give raftcoord a direct URL"
            raise NotesUnavailable(why) from None
        return notes


def _hash(*parts: str) -> str:
    return sha256("\n".join(parts).encode()).hexdigest()[:32]
