"""Whether the participant's store works and has lost no commits, and the reports about that to the nodes.

An instance whose threads all hang reports an outage too, so that the nodes send its requests to another instance.
"""

import asyncio
import logging
from concurrent.futures import Executor
from contextlib import suppress
from typing import Final

from raftcoord import limits
from raftcoord._internal.concurrency.user_code import call_blocking
from raftcoord._internal.logs.sanitize import sanitize, sanitize_error
from raftcoord.api.messages.losses import StoreState
from raftcoord.api.operations import REPORT
from raftcoord.api.reports.overdue import OverdueWork, WorkKind
from raftcoord.api.reports.problems import ReportRequest
from raftcoord.databases.error_descriptions import describe_error, quote_error
from raftcoord.errors import ConfigError, Overloaded, StorageError
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.outages import RestartNeeded, StoreUnavailable, is_outage
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.in_doubt import InDoubtBranches
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.loss_reports import LossReports
from raftcoord.participants.worker.nodes import NodeLinks
from raftcoord.participants.worker.requests import RequestQueue
from raftcoord.types import TxId

_log = logging.getLogger("raftcoord.participants")

_REPORT_INTERVAL_S: Final = limits.REPORT_EVERY_MS / 1000
_CALL_CHECK_INTERVAL_S: Final = 0.25


class StoreHealth:
    """Tracks the store's outages and losses. Its reports also name the branches that are overdue."""

    def __init__(
        self, instance: Instance, agenda: Agenda, doubts: InDoubtBranches, nodes: NodeLinks, requests: RequestQueue
    ) -> None:
        self._instance = instance
        self._participant = instance.participant
        self._agenda = agenda
        self._doubts = doubts
        self._nodes = nodes
        self._requests = requests
        self._calls = instance.participant._get_running_calls()
        self._store_error = ""
        """The most recent store error, or "" once the store works again."""
        self._outage_since: float | None = None
        self._reported_refusal = ""
        self._losses: LossReports | None = None
        """None until the participant has joined the cluster, or if it cannot detect lost commits."""

    # -- outages --------------------------------------------------------------------------------------------------

    def is_in_outage(self) -> bool:
        return self._outage_since is not None

    def record_error(self, error: Exception) -> None:
        self._store_error = quote_error(error)

    def record_success(self) -> None:
        self._store_error = ""

    def describe_trouble(self) -> str:
        if hung := self._list_hung_calls():
            return (
                f"no thread is free, because the function for transaction {min(hung)} has exceeded its time limit. If "
                "it hangs, kill the instance. If it is only slow, raise outcome_timeout or the transaction's timeout"
            )
        try:
            trouble = call_blocking(self._participant.state_trouble, advice="return the text directly")
        except Exception as error:
            if not is_outage(error):
                raise
            trouble = quote_error(error)
        return trouble or self._store_error

    def report_outage_or_raise(self, error: Exception, *, has_joined: bool = True) -> None:
        """Report ``error`` as a store outage, or raise it if it is fatal.

        A ConfigError is always fatal. Errors unrelated to the store are also fatal until the participant has joined a
        cluster. Raises RestartNeeded if a restartable custom participant has been failing for ``restart_after_s``.
        """
        can_wait = has_joined or isinstance(error, StorageError) or is_outage(error)
        if isinstance(error, ConfigError) or not (can_wait or self._participant.state_trouble()):
            raise error
        self.record_error(error)
        self.report_changes()
        if not self._instance.can_restart or self._participant._reconnects_by_itself:
            return
        if self._outage_since is not None and loop_time() - self._outage_since >= self._instance.bounds.restart_after_s:
            raise RestartNeeded(self._store_error)

    # -- hung functions -------------------------------------------------------------------------------------------

    def watch_calls(self) -> None:
        """Tell the participant whether it has other instances, and look for hung calls while requests are open."""
        if self._calls is not None:
            self._calls.has_others[self._instance.cluster_name] = self._nodes.others > 0
            self._agenda.set_timer("calls", loop_time() + _CALL_CHECK_INTERVAL_S, self._check_calls)

    def _check_calls(self) -> None:
        if self._requests:
            self.watch_calls()
        if hung := self._list_hung_calls():
            self.report_changes()  # first, so that the nodes move the failed prepares
            # A hung prepare stays here, because its payload could make the next instance hang too.
            self._requests.fail_prepares(StoreUnavailable(describe_error(self.describe_trouble())), but=hung)

    def _list_hung_calls(self) -> list[TxId]:
        """Return nothing for a lone instance, whose requests can only wait."""
        if self._calls is None or not self._calls.has_others.get(self._instance.cluster_name):
            return []
        return self._calls.list_blocking()

    # -- lost commits ---------------------------------------------------------------------------------------------

    def watch_history(self, history: StoreHistory | None) -> None:
        """Begin to detect lost commits, if the participant has a history."""
        if history is not None:
            self._losses = LossReports(self._instance.name, history)

    def detects_losses(self) -> bool:
        return self._losses is not None

    def count_losses(self) -> int:
        return 0 if self._losses is None else self._losses.count_losses()

    def on_store_state(self, state: StoreState | None, *, is_first: bool) -> None:
        """Expect a node's latest commits. They are checked at once on a new connection, and after a loss."""
        if state is not None and self._losses is not None:
            if is_first:
                self._losses.forget_records()
            self._losses.expect(state)
            if (is_first and (state.commits or state.votes)) or state.has_loss:
                self._agenda.request("history")

    def apply_store_state(self, state: StoreState | None) -> None:
        """Stop or resume voting, according to the node whose request is next."""
        if state is not None and self._losses is not None:
            self._losses.apply_state(state)

    async def verify_history(self, executor: Executor) -> bool:
        """Return whether the store could be checked, and has lost no commits."""
        assert self._losses is not None
        is_intact = False
        try:
            if self._outage_since is None:  # otherwise the sweep that ends the outage checks the store
                await asyncio.get_running_loop().run_in_executor(executor, self._participant._verify_store_history)
                is_intact = not self._losses.has_loss()
        except Exception as error:
            self.report_outage_or_raise(error)
        self.report_changes()
        return is_intact

    def _report_losses(self) -> None:
        """Report to a node regularly while the store has a loss that no operator has accepted."""
        if self._losses is None or not self._losses.has_loss():
            return
        if conns := self._nodes.list_connections():
            with suppress(Overloaded):
                self._losses.report(self._instance.env.rng.choice(conns), self.report_changes)
        self._agenda.set_timer("losses", loop_time() + _REPORT_INTERVAL_S, self._report_losses)

    # -- reports --------------------------------------------------------------------------------------------------

    def report_changes(self) -> None:
        """Log the start and the end of an outage of the participant's store, and report both to the nodes."""
        trouble = self.describe_trouble()
        now = loop_time()
        label = self._instance.label
        if trouble and self._outage_since is None:
            state = "leaves its requests to other instances" if self._list_hung_calls() else "is waiting for its store"
            _log.warning("participant %s %s: %s", label, state, sanitize(trouble))
            self._outage_since = now
            self._agenda.request_at("sweep", now + self._instance.bounds.outage_sweep_interval_s)
            self._send_report()
        elif not trouble and self._outage_since is not None:
            _log.warning("participant %s can use its store again, after %.0f s", label, now - self._outage_since)
            self._outage_since = None
            self._send_report()
        elif self._describe_refusal() != self._reported_refusal:
            self._send_report()
        losses = self._losses
        if (
            losses is not None
            and losses.has_loss()
            and (losses.list_unrecorded() or "losses" not in self._agenda.timers)
        ):
            self._report_losses()

    def report_lasting_trouble(self) -> None:
        """Repeat the report of an outage or a refusal, for a node that has just connected."""
        if self._outage_since is not None or self._reported_refusal:
            self._send_report()

    def schedule_report(self) -> None:
        """Keep reporting while branches are in doubt."""
        if "report" not in self._agenda.timers and self._doubts:
            self._agenda.set_timer("report", loop_time() + _REPORT_INTERVAL_S, self._send_report)

    def _describe_refusal(self) -> str:
        """Return why the participant refuses new votes, or "". The nodes report a loss that they have recorded."""
        if self._losses is not None and (lost := self._losses.list_unrecorded()):
            return f"its store has lost commits, such as transaction {lost[0]}, and no node has recorded that yet"
        return self._participant._describe_durability_risk()

    def _send_report(self) -> None:
        self._reported_refusal = self._describe_refusal()
        report = ReportRequest(self._instance.name, 2 * self._instance.id, left=sanitize_error(self._reported_refusal))
        now = loop_time()
        if self._outage_since is not None:
            why = sanitize_error(describe_error(self.describe_trouble()))
            report = report._replace(trouble=why, trouble_ms=int((now - self._outage_since) * 1000))
        # An instance that hangs cannot sweep, so its list includes the branches that another has finished.
        if not self._list_hung_calls() and (late := self._doubts.overdue_errors(now)):
            oldest = min(late)
            error = sanitize_error(next(filter(None, late.values()), ""))
            age_ms = max(0, self._instance.env.wall_ms() - oldest.ms)
            work = OverdueWork(WorkKind.BRANCHES, "", len(late), age_ms, True, error, str(oldest))
            report = report._replace(overdue=(work,))
        self._nodes.send_to_all(REPORT, report._replace(prepared=len(self._doubts)))
        if self._doubts or self._outage_since is not None or self._reported_refusal:
            self._agenda.set_timer("report", now + _REPORT_INTERVAL_S, self._send_report)
        if self._reported_refusal:  # an idle participant detects a corrected setting in a sweep
            self._agenda.request_at("sweep", now + self._instance.bounds.outage_sweep_interval_s)
