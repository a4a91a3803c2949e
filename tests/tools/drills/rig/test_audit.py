"""The audit detects each kind of violation and identifies the transaction."""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from raftcoord.errors import AbortCause
from raftcoord.tools.drills.reports.report import DrillReport
from raftcoord.tools.drills.rig.audit import (
    UNDECIDED,
    VIOLATIONS_SHOWN_MAX,
    AuditResult,
    AuditViolation,
    Books,
    LedgerRow,
    Payment,
    audit,
    count_aborts,
)
from raftcoord.tools.drills.rig.client_history import Told
from raftcoord.tools.drills.rig.orders import (
    HOME_BANK,
    OpeningBalances,
    Order,
    alternate_directions,
    opening_balances_for,
)
from raftcoord.types import Branch, State, TxId

OTHER = Branch("bank-aa")
NODES = ("n1", "n2", "n3")
COMMITTED, ABORTED = State.COMMITTED, State.ABORTED


class Case(NamedTuple):
    """Consistent audit evidence, which each test corrupts in one place."""

    paid: TxId
    refused: TxId
    attempts: dict[TxId, Order]
    told: list[Told]
    ledgers: dict[str, dict[TxId, LedgerRow]]
    opening: OpeningBalances
    balances: dict[str, dict[str, int]]
    finished: dict[str, dict[TxId, State]]
    prepared: dict[str, set[TxId]]

    def verdict(self) -> AuditResult:
        books = {b: Books(self.balances[b], self.finished[b], self.prepared[b]) for b in self.balances}
        return audit(self.attempts, self.told, self.ledgers, self.opening, books)

    def violation_kinds(self) -> list[tuple[str, TxId | None]]:
        verdict = self.verdict()
        assert verdict.held == (not verdict.violations)
        return [(violation.kind, violation.txid) for violation in verdict.violations]


@pytest.fixture
def case() -> Case:
    """Return consistent evidence for one committed and one aborted order."""
    paid, refused = TxId.new(), TxId.new()
    rows = {paid: LedgerRow(COMMITTED, (), 2, 7), refused: LedgerRow(ABORTED, (), 2, 8)}
    return Case(
        paid,
        refused,
        {paid: Order(1, "10", OTHER, "20", 300, ""), refused: Order(2, "11", OTHER, "21", 500, "")},
        [Told(paid, 0, "submit", 1.0, 1.1, "known", COMMITTED), Told(refused, 0, "submit", 1.0, 1.1, "known", ABORTED)],
        {node: dict(rows) for node in NODES},
        {HOME_BANK: {"10": 1000, "11": 1000}, OTHER: {"20": 0, "21": 0}},
        {HOME_BANK: {"10": 700, "11": 1000}, OTHER: {"20": 300, "21": 0}},
        {HOME_BANK: {paid: COMMITTED, refused: ABORTED}, OTHER: {paid: COMMITTED}},
        {HOME_BANK: set(), OTHER: set()},
    )


def test_consistent_evidence_passes_audit(case: Case) -> None:
    verdict = case.verdict()
    assert verdict.held
    assert verdict.figures == {
        "transactions": 2,
        "committed": 1,
        "aborted": 1,
        "never_attempted": 0,
        "undecided": 0,
        "answers": 2,
        "told_an_outcome": 2,
        "once_in_doubt": 0,
        "nodes_asked": 3,
        "banks": 2,
        "accounts": 4,
        "committed_orders_cents": 300,
        "moved_cents": 300,
        "opening_cents": 2000,
        "closing_cents": 2000,
    }


def test_aborts_are_counted_once_by_cause(case: Case) -> None:
    lost = {TxId.new(): LedgerRow(ABORTED, cause=AbortCause.NO_ANSWER, reason=f"bank {n} is slow") for n in range(2)}
    for rows in case.ledgers.values():
        rows |= lost | {case.refused: LedgerRow(ABORTED, cause=AbortCause.VOTED_NO, reason="no money")}
    case.ledgers["n3"][case.refused] = UNDECIDED
    assert count_aborts(case.ledgers) == [("no-answer", 2, "bank 0 is slow"), ("voted-no", 1, "no money")]


def test_audit_detects_outcome_lost_on_one_node(case: Case) -> None:
    del case.ledgers["n2"][case.paid]
    assert case.violation_kinds() == [("nodes differ", case.paid), ("lost", case.paid)]


def test_audit_detects_outcome_lost_on_all_nodes(case: Case) -> None:
    for rows in case.ledgers.values():
        rows[case.refused] = UNDECIDED
    assert case.violation_kinds() == [("undecided", case.refused), *[("lost", case.refused)] * 3]


def test_audit_detects_changed_outcome(case: Case) -> None:
    case.told[1] = case.told[1]._replace(state=COMMITTED)
    assert case.violation_kinds() == [("changed", case.refused)] * 3


def test_audit_detects_different_log_positions(case: Case) -> None:
    case.ledgers["n3"][case.paid] = LedgerRow(COMMITTED, (), 3, 7)
    assert case.violation_kinds() == [("nodes differ", case.paid)]


def test_audit_detects_conflicting_responses(case: Case) -> None:
    case.told.append(case.told[0]._replace(op="resolve", state=ABORTED))
    assert case.violation_kinds()[0] == ("two outcomes", case.paid)


def test_audit_detects_commit_without_proposer(case: Case) -> None:
    answer = case.told[0]
    case.told[0] = answer._replace(certainty="not attempted", state=None)
    case.told.append(answer._replace(op="resolve", called_s=2.0, returned_s=2.1))
    assert case.violation_kinds() == [("outcome without a writer", case.paid), ("denied", case.paid)]


def test_audit_detects_out_of_order_commit(case: Case) -> None:
    case.told[0] = case.told[0]._replace(term=2, index=7)
    case.told[1] = case.told[1]._replace(op="submit", called_s=2.0, returned_s=2.1, state=COMMITTED, term=2, index=6)
    assert case.violation_kinds()[0] == ("out of order", case.refused)


def test_audit_detects_response_with_wrong_log_index(case: Case) -> None:
    case.told[0] = case.told[0]._replace(term=2, index=7)
    assert case.violation_kinds() == []
    case.told[0] = case.told[0]._replace(index=9)
    assert case.violation_kinds() == [("moved", case.paid)]


def test_audit_accepts_abort_by_in_doubt_participant(case: Case) -> None:
    refusal = case.told[1]._replace(certainty="not attempted", state=None)
    case.told[1:] = [refusal, case.told[1]._replace(op="resolve", called_s=2.0, returned_s=2.1, term=2, index=8)]
    assert case.violation_kinds() == []


def test_audit_detects_commit_reported_as_not_attempted(case: Case) -> None:
    case.told[0] = case.told[0]._replace(certainty="not attempted", state=None)
    assert case.violation_kinds() == [("denied", case.paid)]


def test_audit_accepts_abort_of_unattempted_transaction(case: Case) -> None:
    case.told[1] = case.told[1]._replace(certainty="not attempted", state=None)
    assert case.violation_kinds() == []


def test_unattempted_transaction_needs_no_outcome(case: Case) -> None:
    case.told[1] = case.told[1]._replace(certainty="not attempted", state=None)
    for rows in case.ledgers.values():
        del rows[case.refused]
    assert case.violation_kinds() == []


def test_audit_detects_unresolved_transaction(case: Case) -> None:
    case.told[1] = case.told[1]._replace(certainty="unknown", state=None)
    for rows in case.ledgers.values():
        del rows[case.refused]
    assert case.violation_kinds() == [("undecided", case.refused)]


def test_audit_accepts_resolved_in_doubt_transaction(case: Case) -> None:
    case.told[0] = case.told[0]._replace(certainty="unknown", state=None)
    verdict = case.verdict()
    assert verdict.held
    assert verdict.figures["once_in_doubt"] == 1


def test_audit_detects_unacknowledged_branch(case: Case) -> None:
    case.ledgers["n1"][case.paid] = LedgerRow(COMMITTED, (OTHER,), 2, 7)
    assert case.violation_kinds() == [("left open", case.paid)]


def test_audit_detects_commit_missing_at_one_bank(case: Case) -> None:
    case.finished[OTHER].clear()
    case.balances[OTHER]["20"] = 0
    kinds = case.violation_kinds()
    assert kinds[0] == ("half done", case.paid)
    assert ("balance", case.paid) in kinds
    assert ("money", None) in kinds


def test_audit_detects_commit_missing_at_both_banks(case: Case) -> None:
    case.finished[OTHER].clear()
    case.finished[HOME_BANK][case.paid] = ABORTED
    case.balances[OTHER]["20"], case.balances[HOME_BANK]["10"] = 0, 1000
    assert ("not done", case.paid) in case.violation_kinds()


def test_audit_detects_bank_committing_after_abort(case: Case) -> None:
    case.finished[HOME_BANK][case.refused] = COMMITTED
    assert case.violation_kinds() == [("done alone", case.refused)]


def test_audit_detects_bank_committing_without_decision(case: Case) -> None:
    case.told.pop()
    for rows in case.ledgers.values():
        del rows[case.refused]
    case.finished[OTHER][case.refused] = COMMITTED
    assert case.violation_kinds() == [("undecided", case.refused), ("done alone", case.refused)]


def test_audit_detects_leftover_prepared_branch(case: Case) -> None:
    case.prepared[OTHER].add(case.refused)
    assert case.violation_kinds() == [("left prepared", case.refused)]


def test_audit_detects_unsubmitted_transaction(case: Case) -> None:
    txid = TxId.new()
    case.finished[OTHER][txid] = COMMITTED
    assert case.violation_kinds() == [("stranger", txid)]


def test_audit_accepts_tombstone_for_unknown_txid(case: Case) -> None:
    case.finished[OTHER][TxId.new()] = ABORTED
    assert case.violation_kinds() == []


def test_audit_detects_commit_at_uninvolved_bank(case: Case) -> None:
    case.balances["bank-bb"], case.prepared["bank-bb"] = {}, set()
    case.finished["bank-bb"] = {case.paid: COMMITTED}
    assert case.violation_kinds() == [("stranger", case.paid)]


def test_audit_detects_double_payment(case: Case) -> None:
    again = TxId.new()
    case.attempts[again] = case.attempts[case.paid]
    for rows in case.ledgers.values():
        rows[again] = LedgerRow(COMMITTED, (), 2, 9)
    for bank in (HOME_BANK, OTHER):
        case.finished[bank][again] = COMMITTED
    case.balances[HOME_BANK]["10"], case.balances[OTHER]["20"] = 400, 600
    assert case.violation_kinds() == [("paid twice", again)]


def test_audit_detects_wrong_balances_with_correct_total(case: Case) -> None:
    case.balances[HOME_BANK]["10"] -= 1
    case.balances[OTHER]["20"] += 1
    assert case.violation_kinds() == [("balance", case.paid), ("balance", case.paid)]


def test_audit_detects_one_cent_surplus(case: Case) -> None:
    case.balances[OTHER]["21"] += 1
    assert case.violation_kinds() == [("balance", case.refused), ("money", None)]


def test_audit_detects_missing_and_extra_accounts(case: Case) -> None:
    del case.balances[OTHER]["21"]
    case.balances[OTHER]["99"] = 0
    assert case.violation_kinds() == [("balance", case.refused), ("balance", None)]


def test_report_truncates_violations_but_counts_all() -> None:
    violations = tuple(AuditViolation("lost", TxId.new(), "gone") for _ in range(VIOLATIONS_SHOWN_MAX + 1))
    report = DrillReport("test", violations, {}, 1).to_json()
    assert report["violation_count"] == VIOLATIONS_SHOWN_MAX + 1
    assert len(report["violations"]) == VIOLATIONS_SHOWN_MAX
    assert report["violations"][0]["txid"] == str(violations[0].txid)


# -- banks with payment records, and orders in both directions --------------------------------------------------------

ORDERS = tuple(alternate_directions(Order(n, str(n), OTHER, str(n + 10), 100 * n, "") for n in (1, 2, 3)))


class PaidOrders:
    """Consistent evidence for three paid orders, the second of which needed a retry."""

    def __init__(self) -> None:
        self.attempts: dict[TxId, Order] = {}
        self.told: list[Told] = []
        self.rows: dict[TxId, LedgerRow] = {}
        self.opening = opening_balances_for(ORDERS)
        self.balances = {bank: dict(accounts) for bank, accounts in self.opening.items()}
        self.payments: dict[str, list[Payment]] = {bank: [] for bank in self.opening}
        for order in ORDERS:
            for state in (ABORTED, COMMITTED) if order.order_id == 2 else (COMMITTED,):
                txid = TxId.new()
                at = float(len(self.rows))
                self.attempts[txid] = order
                self.rows[txid] = LedgerRow(state, (), 1, len(self.rows) + 1)
                self.told.append(Told(txid, 0, "submit", at, at + 0.5, "known", state))
                for bank, account, cents in order.postings if state is COMMITTED else ():
                    self.payments[bank].append(Payment(txid, account, cents))
                    self.balances[bank][account] += cents

    def violation_kinds(self) -> set[str]:
        books = {
            bank: Books(self.balances[bank], {each.txid: COMMITTED for each in payments}, (), payments)
            for bank, payments in self.payments.items()
        }
        verdict = audit(self.attempts, self.told, {"n1": self.rows}, self.opening, books)
        return {violation.kind for violation in verdict.violations}


def attempt_of(paid: PaidOrders, order_id: int, state: State = COMMITTED) -> TxId:
    return next(t for t, row in paid.rows.items() if paid.attempts[t].order_id == order_id and row.state is state)


def lose_a_side(paid: PaidOrders) -> None:
    paid.payments[OTHER].pop()


def pay_twice(paid: PaidOrders) -> None:
    paid.payments[OTHER].append(paid.payments[OTHER][0])


def pay_what_was_aborted(paid: PaidOrders) -> None:
    txid = attempt_of(paid, 2, ABORTED)
    for bank, account, cents in paid.attempts[txid].postings:
        paid.payments[bank].append(Payment(txid, account, cents))


def pay_another_amount(paid: PaidOrders) -> None:
    first = paid.payments[HOME_BANK][0]
    paid.payments[HOME_BANK][0] = first._replace(cents=first.cents - 1)


def pay_another_account(paid: PaidOrders) -> None:
    paid.payments[OTHER][0] = paid.payments[OTHER][0]._replace(account="12")


def pay_what_nobody_began(paid: PaidOrders) -> None:
    paid.payments[HOME_BANK].append(Payment(TxId.new(), "3", -1))


def commit_a_second_attempt(paid: PaidOrders) -> None:
    txid = attempt_of(paid, 2, ABORTED)
    paid.rows[txid] = paid.rows[txid]._replace(state=COMMITTED)


def abort_what_was_told_paid(paid: PaidOrders) -> None:
    txid = attempt_of(paid, 1)
    paid.rows[txid] = paid.rows[txid]._replace(state=ABORTED)


def lose_a_cent(paid: PaidOrders) -> None:
    paid.balances[OTHER]["12"] -= 1


@pytest.mark.parametrize(
    ("spoil", "kinds"),
    [
        (lambda paid: None, set()),
        (lose_a_side, {"half done"}),
        (pay_twice, {"not as ordered"}),
        (pay_what_was_aborted, {"done alone"}),
        (pay_another_amount, {"not as ordered"}),
        (pay_another_account, {"not as ordered"}),
        (pay_what_nobody_began, {"stranger"}),
        (commit_a_second_attempt, {"changed", "not done", "paid twice", "balance"}),
        (abort_what_was_told_paid, {"changed", "done alone", "balance"}),
        (lose_a_cent, {"balance", "money"}),
    ],
)
def test_bank_records_are_compared_with_the_orders(spoil: Callable[[PaidOrders], None], kinds: set[str]) -> None:
    paid = PaidOrders()
    spoil(paid)
    assert paid.violation_kinds() == kinds
