"""The latest reports of resolvers and participants, in memory. api/problems.py evaluates them."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from raftcoord import limits
from raftcoord.api.overdue import COUNT_MAX, OverdueWork, WorkKind
from raftcoord.api.problems import ReceivedReport, ReportRequest
from raftcoord.node.callers import Caller, OnAnswer, check_own
from raftcoord.node.sessions import Sessions
from raftcoord.types import TxId

REPORTERS_MAX: Final = 4
"""How many resolvers of a database, or instances of a participant, can have a report here."""

PARTICIPANTS_SHOWN: Final = 20

_NODE: Final = "0" * 32
"""The reporter of the reports that a node makes itself."""


class Reports:
    """The reports at one node.

    Reports are kept only for a database in cluster.yaml or a connected participant, and at most REPORTERS_MAX for each.
    So a client can neither fill the memory nor displace the reports of others. ``time``: seconds, monotonic.
    """

    def __init__(self, sessions: Sessions, time: Callable[[], float]) -> None:
        self._sessions = sessions
        self._time = time
        self._of: dict[str, dict[str, tuple[float, ReportRequest]]] = {}
        self._last_overdue: dict[str, tuple[float, OverdueWork]] = {}
        self._calls: dict[str, deque[tuple[float, TxId]]] = defaultdict(lambda: deque(maxlen=COUNT_MAX))
        sessions.on_connected.append(self._connected)

    def _connected(self, name: str) -> None:
        self._last_overdue.pop(name, None)

    def note_call(self, name: str, txid: TxId) -> None:
        """The participant may have a prepared branch that the ledger does not show."""
        self._calls[name].append((self._time(), txid))

    def of_absent(self, names: Iterable[str], is_undecided: Callable[[TxId], bool]) -> Iterator[dict[str, Any]]:
        """Reports for participants that are down, from their last report or from the calls without an outcome."""
        now = self._time()
        for name in names:
            if name in self._last_overdue:
                at, work = self._last_overdue[name]
            elif calls := [call for call in self._calls.get(name, ()) if is_undecided(call[1])]:
                at, txid = calls[0]
                work = OverdueWork(WorkKind.BRANCHES, "", len(calls), 0, False, txid=str(txid))
            else:
                continue
            work = work._replace(age_ms=work.age_ms + int((now - at) * 1000), is_served=False)
            if work.age_ms >= limits.OVERDUE_MS:
                yield ReceivedReport(ReportRequest(name, _NODE, overdue=(work,)), 0).write()

    def take(self, request: ReportRequest, caller: Caller, answer: OnAnswer) -> None:
        """Store a report, which replaces the last one of its reporter. Reports of silent reporters are dropped."""
        check_own(caller, request.branch)
        now = self._time()
        self._of = {name: its for name, its in self._of.items() if self._is_here(name)}
        if self._is_here(request.branch):
            silent_at = now - limits.REPORT_SILENT_MS / 1000
            reports = self._of.get(request.branch, {})
            kept = [(key, each) for key, each in reports.items() if key != request.reporter and each[0] > silent_at]
            self._of[request.branch] = {**dict(kept[1 - REPORTERS_MAX :]), request.reporter: (now, request)}
            self._last_overdue.pop(request.branch, None)
            if request.overdue:
                self._last_overdue[request.branch] = (now, request.overdue[0])
        answer(None)

    def shown(self) -> list[dict[str, Any]]:
        """The reports on databases, and those of connected participants that are in trouble."""
        now = self._time()
        databases: list[dict[str, Any]] = []
        participants: list[dict[str, Any]] = []
        for name in filter(self._is_here, self._of):
            rows = [ReceivedReport(report, int((now - at) * 1000)).write() for at, report in self._of[name].values()]
            if self._sessions.is_resource(name):
                databases += rows
            else:
                participants += [row for row in rows if row["trouble"] or row["overdue"]]
        return [*databases, *participants[:PARTICIPANTS_SHOWN]]

    def _is_here(self, name: str) -> bool:
        return self._sessions.is_resource(name) or self._sessions.is_connected(name)
