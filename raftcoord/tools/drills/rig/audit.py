"""Audits a trial by comparing the clients' responses, every node's ledger and every bank's books.

It has no I/O. These rules must hold for every transaction that a client has begun:

    history      the responses are linearizable with respect to one write-once ledger (raftcoord/tools/history)
    told         every outcome in a response is the outcome on every node, at the same log entry
    one ledger   all nodes have the same outcome
    certain      a transaction that was "not attempted" is not COMMITTED
    settled      every attempted transaction has an outcome, and no branch is outstanding or prepared
    all          COMMITTED: both banks have applied it
    nothing      ABORTED: neither bank has applied it
    submitted    a bank has applied only transactions that were submitted to it
    as ordered   a payment in a bank's books has the account and the amount of the order
    once         at most one transaction of an order is COMMITTED
    money        each account has its opening balance plus its committed orders, to the cent; the sum of all banks
                 is unchanged

The running time is linear in the number of transactions, nodes and accounts.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftcoord.api.reports.explain import Why
from raftcoord.errors import AbortCause
from raftcoord.tools.drills.rig.client_history import Told, to_recorded_calls
from raftcoord.tools.drills.rig.orders import HOME_BANK, OpeningBalances, Order, format_cents
from raftcoord.tools.history.checker import verify_history
from raftcoord.types import State, TxId

VIOLATIONS_SHOWN_MAX: Final = 100
"""Maximum number of violations listed in a report. A lost ledger causes one per transaction."""


class LedgerRow(NamedTuple):
    """A transaction in one node's ledger. ``outstanding`` lists the branches that have not acknowledged the outcome."""

    state: State
    outstanding: tuple[str, ...] = ()
    term: int = 0
    index: int = 0  # type: ignore[assignment]
    cause: AbortCause | None = None
    reason: str = ""


UNDECIDED: Final = LedgerRow(State.UNDECIDED)


class AbortCount(NamedTuple):
    """The number of transactions that were aborted with one cause, and the reason of one of them."""

    cause: AbortCause
    transactions: int
    example: str


class Payment(NamedTuple):
    """The debit or credit that an order leaves in a bank's books."""

    txid: TxId
    account: str
    cents: int


@dataclass(frozen=True, slots=True)
class Books:
    """A bank's final state: balances in cents, outcomes of finished transactions, and prepared transactions.

    Only DatabaseBanks record ``payments``.
    """

    balances: Mapping[str, int]
    finished: Mapping[TxId, State]
    prepared: Collection[TxId] = ()
    payments: Collection[Payment] = ()


class AuditViolation(NamedTuple):
    """A violated guarantee.

    ``txid`` is None if no particular transaction is involved. ``why`` is the transaction's history, if it was fetched
    from the nodes.
    """

    kind: str
    txid: TxId | None
    what: str
    why: Why | None = None

    def to_json(self) -> dict[str, Any]:
        fields = {"kind": self.kind, "txid": str(self.txid) if self.txid else None, "what": self.what}
        return fields if self.why is None else {**fields, "why": self.why.to_json()}


@dataclass(frozen=True, slots=True)
class AuditResult:
    """The result of an audit. ``held`` is True if there are no violations. ``figures`` holds counts and totals."""

    held: bool
    violations: tuple[AuditViolation, ...]
    figures: Mapping[str, int | float]


def audit(
    attempts: Mapping[TxId, Order],
    told: Iterable[Told],
    ledgers: Mapping[str, Mapping[TxId, LedgerRow]],
    opening: OpeningBalances,
    books: Mapping[str, Books],
) -> AuditResult:
    """Check all audit rules.

    Args:
        attempts: The order that each started transaction tried to pay.
        told: The responses that the clients received.
        ledgers: Ledger rows, keyed by node and txid. A missing txid counts as UNDECIDED.
        opening: The balances before the trial.
        books: The state of each bank after the trial.
    """
    case = _Auditor(attempts, list(told), ledgers, attempts=attempts, opening=opening, books=books)
    case.collect_outcomes()
    violations = (
        *case.check_ledgers_agree(),
        *case.check_history(),
        *case.check_responses(),
        *case.check_banks(),
        *case.check_only_submitted_applied(),
        *case.check_payments(),
        *case.check_double_payments(),
        *case.check_balances(),
        *case.check_total_balance(),
        *case.check_log_positions(),
    )
    return AuditResult(not violations, violations, case.compute_figures())


def audit_ledgers(told: Sequence[Told], ledgers: Mapping[str, Mapping[TxId, LedgerRow]]) -> list[AuditViolation]:
    """Check the rules that need no banks, for the transactions in ``told``."""
    case = _LedgerAuditor(dict.fromkeys(each.txid for each in told), list(told), ledgers)
    case.collect_outcomes()
    return [*case.check_ledgers_agree(), *case.check_history(), *case.check_responses(), *case.check_log_positions()]


def count_aborts(ledgers: Mapping[str, Mapping[TxId, LedgerRow]]) -> list[AbortCount]:
    """Count the aborted transactions by cause, most frequent first."""
    reasons: defaultdict[AbortCause, dict[TxId, str]] = defaultdict(dict)
    for rows in ledgers.values():
        for txid, row in rows.items():
            if row.cause is not None:
                reasons[row.cause][txid] = row.reason
    counts = (AbortCount(cause, len(found), min(found.values())) for cause, found in reasons.items())
    return sorted(counts, key=lambda each: each.transactions, reverse=True)


@dataclass(slots=True)
class _LedgerAuditor:
    """Compares the clients' responses with the nodes' ledgers."""

    txids: Collection[TxId]
    told: list[Told]
    ledgers: Mapping[str, Mapping[TxId, LedgerRow]]
    outcome: dict[TxId, State | None] = field(default_factory=dict)
    unattempted: set[TxId] = field(default_factory=set)

    def collect_outcomes(self) -> None:
        """Record each transaction's outcome, and which transactions were reported as not attempted.

        The outcome comes from the first node that has one. ``check_ledgers_agree`` reports differences between nodes.
        """
        for txid in self.txids:
            states = (rows.get(txid, UNDECIDED).state for rows in self.ledgers.values())
            self.outcome[txid] = next((state for state in states if state in _FINAL_STATES), None)
        self.unattempted = {told.txid for told in self.told if told.certainty == "not attempted"}

    def check_ledgers_agree(self) -> Iterator[AuditViolation]:
        """Check that every attempted transaction is complete and has the same outcome on all nodes."""
        for txid, outcome in self.outcome.items():
            if outcome is None:
                if txid not in self.unattempted:
                    yield AuditViolation(
                        "undecided",
                        txid,
                        "no node has an outcome for it, although all in-doubt transactions were resolved",
                    )
                continue
            rows = {node: rows.get(txid, UNDECIDED) for node, rows in self.ledgers.items()}
            if len({(row.state, row.term, row.index) for row in rows.values()}) > 1:
                details = ", ".join(
                    f"{node}: {row.state} at term {row.term} index {row.index}" for node, row in rows.items()
                )
                yield AuditViolation("nodes differ", txid, f"the nodes do not have the same decision ({details})")
            for node, row in rows.items():
                if row.outstanding:
                    left = ", ".join(row.outstanding)
                    yield AuditViolation(
                        "left open", txid, f"on node {node} the outcome is still outstanding at {left}"
                    )

    def check_history(self) -> Iterator[AuditViolation]:
        """Check that the client history is linearizable.

        The history does not include the participants' resolve calls, so the check accepts an abort that no recorded
        call caused. The check uses a horizon of 0, because no drill runs long enough for the cluster to forget a
        decision.
        """
        found = verify_history(to_recorded_calls(self.txids, self.told), unseen_resolves=True, horizon_ms=0)
        for violation in found.violations:
            yield AuditViolation(violation.kind, violation.txid, violation.what)

    def check_responses(self) -> Iterator[AuditViolation]:
        """Check that every node has the outcomes that the clients received.

        Also check that no transaction reported as "not attempted" has committed.
        """
        for told in self.told:
            txid, state = told.txid, told.state
            if told.certainty == "not attempted" and self.outcome[txid] is State.COMMITTED:
                yield AuditViolation(
                    "denied", txid, f"a client was told that nothing was attempted ({told.reason}); it is COMMITTED"
                )
            if state is None:
                continue
            for node, rows in self.ledgers.items():
                row = rows.get(txid, UNDECIDED)
                if row.state is not state:
                    kind = "changed" if row.state in _FINAL_STATES else "lost"
                    yield AuditViolation(
                        kind, txid, f"client {told.client} received {state}, but node {node} has {row.state}"
                    )

    def check_log_positions(self) -> Iterator[AuditViolation]:
        """Check that each decision is still at the term and index that were reported to the client.

        Yields at most one violation per response. This check runs last, because a decision's log position does not
        affect any account balance.
        """
        for told in self.told:
            if not told.index:
                continue
            for node, rows in self.ledgers.items():
                row = rows.get(told.txid, UNDECIDED)
                if row.state is told.state and (row.term, row.index) != (told.term, told.index):
                    what = (
                        f"client {told.client} was told {told.state} at term {told.term} index {told.index}; node "
                        f"{node} has it at term {row.term} index {row.index}"
                    )
                    yield AuditViolation("moved", told.txid, what)
                    break


@dataclass(slots=True, kw_only=True)
class _Auditor(_LedgerAuditor):
    """Also compares the outcomes with the banks' books."""

    attempts: Mapping[TxId, Order]
    opening: OpeningBalances
    books: Mapping[str, Books]

    def check_banks(self) -> Iterator[AuditViolation]:
        """Check that both banks applied each commit, neither applied an abort, and no branch is still prepared."""
        for txid, outcome in self.outcome.items():
            sides = {bank: self.books[bank].finished.get(txid) for bank in self.attempts[txid].banks}
            details = ", ".join(
                f"{bank}: {state if state is not None else 'never finished'}" for bank, state in sides.items()
            )
            applied = [bank for bank, state in sides.items() if state is State.COMMITTED]
            if outcome is State.COMMITTED and len(applied) < len(sides):
                yield AuditViolation(
                    "half done" if applied else "not done", txid, f"it is COMMITTED, but not at both banks ({details})"
                )
            if outcome is not State.COMMITTED and applied:
                ledger_state = outcome if outcome is not None else State.UNDECIDED
                yield AuditViolation("done alone", txid, f"it is {ledger_state}, but a bank has applied it ({details})")
        for bank, book in self.books.items():
            for txid in book.prepared:
                yield AuditViolation("left prepared", txid, f"it is still prepared at {bank}")

    def check_only_submitted_applied(self) -> Iterator[AuditViolation]:
        """Check that banks applied only transactions that were submitted to them."""
        for bank, book in self.books.items():
            for txid, state in book.finished.items():
                order = self.attempts.get(txid)
                if state is State.COMMITTED and (order is None or bank not in order.banks):
                    yield AuditViolation(
                        "stranger", txid, f"{bank} has applied it, but it was never submitted to that bank"
                    )

    def check_payments(self) -> Iterator[AuditViolation]:
        """Check that each payment has the account and amount of its order.

        Missing payments and payments without an order are left to other checks.
        """
        for bank, book in self.books.items():
            written: dict[TxId, list[tuple[str, str, int]]] = defaultdict(list)
            for txid, account, cents in book.payments:
                written[txid].append((bank, account, cents))
            for txid, rows in written.items():
                order = self.attempts.get(txid)
                if order is not None and bank in order.banks and rows != [s for s in order.postings if s[0] == bank]:
                    yield AuditViolation(
                        "not as ordered", txid, f"{bank} has recorded {rows}, but the order is {order}"
                    )

    def check_double_payments(self) -> Iterator[AuditViolation]:
        """Check that no order was committed twice."""
        paid: dict[int, TxId] = {}
        for txid in self._committed_txids():
            other = paid.setdefault(self.attempts[txid].order_id, txid)
            if other is not txid:
                order = self.attempts[txid]
                yield AuditViolation(
                    "paid twice", txid, f"order {order.order_id} was committed by transaction {other} as well"
                )

    def check_balances(self) -> Iterator[AuditViolation]:
        """Check that each balance equals the opening balance plus the committed orders."""
        moves: dict[tuple[str, str], int] = defaultdict(int)
        touched: dict[tuple[str, str], TxId] = {}
        for txid, order in self.attempts.items():
            for bank, account, cents in order.postings:
                touched[bank, account] = txid
                if self.outcome[txid] is State.COMMITTED:
                    moves[bank, account] += cents
        for bank, accounts in self.opening.items():
            balances = self.books[bank].balances
            for account, cents in accounts.items():
                expected = cents + moves[bank, account]
                held = balances.get(account)
                if held != expected:
                    holds = "is gone" if held is None else f"holds {format_cents(held)}"
                    what = (
                        f"account {account} of {bank} {holds}; with its committed orders it should hold "
                        f"{format_cents(expected)}"
                    )
                    yield AuditViolation("balance", touched.get((bank, account)), what)
            for account in sorted(balances.keys() - accounts.keys()):
                yield AuditViolation("balance", None, f"account {account} of {bank} was never opened, but exists")

    def check_total_balance(self) -> Iterator[AuditViolation]:
        """Check that the total balance of all banks is unchanged."""
        before, after = self._total_opening_cents(), self._total_closing_cents()
        if before != after:
            word = "created" if after > before else "lost"
            yield AuditViolation(
                "money",
                None,
                f"{format_cents(abs(after - before))} was {word}: {format_cents(before)} became {format_cents(after)}",
            )

    def compute_figures(self) -> dict[str, int | float]:
        known = {told.txid for told in self.told if told.certainty == "known"}
        doubted = {told.txid for told in self.told if told.certainty == "unknown"}
        home_before = sum(self.opening[HOME_BANK].values())
        without = {txid for txid, state in self.outcome.items() if state is None}
        return {
            "transactions": len(self.attempts),
            "committed": sum(1 for _ in self._committed_txids()),
            "aborted": sum(1 for state in self.outcome.values() if state is State.ABORTED),
            "never_attempted": len(without & self.unattempted),
            "undecided": len(without - self.unattempted),
            "answers": len(self.told),
            "told_an_outcome": len(known),
            "once_in_doubt": len(doubted),
            "nodes_asked": len(self.ledgers),
            "banks": len(self.books),
            "accounts": sum(len(accounts) for accounts in self.opening.values()),
            "committed_orders_cents": sum(self.attempts[txid].cents for txid in self._committed_txids()),
            "moved_cents": home_before - sum(self.books[HOME_BANK].balances.values()),
            "opening_cents": self._total_opening_cents(),
            "closing_cents": self._total_closing_cents(),
        }

    def _committed_txids(self) -> Iterator[TxId]:
        return (txid for txid, state in self.outcome.items() if state is State.COMMITTED)

    def _total_opening_cents(self) -> int:
        return sum(sum(accounts.values()) for accounts in self.opening.values())

    def _total_closing_cents(self) -> int:
        return sum(sum(book.balances.values()) for book in self.books.values())


_FINAL_STATES: Final = frozenset((State.COMMITTED, State.ABORTED))
