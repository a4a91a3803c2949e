"""The advice for a failing confirm, a rename and a retirement applies each committed transfer once."""

import random
import re
import shlex
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord import TxId, limits
from raftcoord.api.reports.problems import Problem, ProblemKind, find_problems
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.limits import WorkerBounds
from raftcoord.participants import interface
from raftcoord.participants.managed import participant
from raftcoord.participants.worker import in_doubt
from raftcoord_cli.main import main
from tests.admin.doctor.wallets import read_rows, run_transaction
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.participants.manual.transfers import Bank, Transfers, query, transfers
from tests.support.pages import block
from tests.support.until import until

HEADING = "A confirm that always fails"
CLOCKS = {kind.lower(): clock for clock, kind in re.findall(r"(.*?) +-- (\w+)", block("text clocks"))}


@pytest.fixture
def site(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Transfers]:
    kind = getattr(request, "param", "sqlite")
    url = ""
    if kind != "sqlite":
        database = (PostgreSqlBank if kind == "postgresql" else MariaDbBank)(request.getfixturevalue(kind))
        request.addfinalizer(database.close)  # noqa: PT021 - only servers need it
        url = database.url
    with transfers(tmp_path, url) as made:
        made.serve("bank-b")
        yield made


def run(site: Transfers, command: str, *, succeeds: bool = True) -> str:
    result = CliRunner().invoke(main, [*shlex.split(command)[1:], "-c", str(site.cluster.config.path)])
    assert (result.exit_code == 0) == succeeds, result.output
    return " ".join(result.output.split())


def absence(site: Transfers) -> Problem:
    problems = find_problems({"n1": site.client.admin.node_info()})
    return next(each for each in problems if each.kind is ProblemKind.NOT_CONNECTED)


def has_prepared_branch(site: Transfers) -> bool:
    return "prepared" in query(site.url, "SELECT state FROM raftcoord_branches")


def finish_by_hand(site: Transfers, txid: TxId, kind: str) -> None:
    statement = block("sql finish by hand").rstrip(";\n").replace("TXID", str(txid))
    assert CLOCKS["postgresql"] in statement
    assert "COMMITTED" in run(site, f"raftcoord txn show {txid}")
    with closing(drivers.connect(site.url)) as session:
        execute(session, "BEGIN")
        if execute(session, statement.replace(CLOCKS["postgresql"], CLOCKS[kind])).touched:
            execute(session, "INSERT INTO bookings VALUES (10)", "COMMIT")
        else:
            execute(session, "ROLLBACK")


@pytest.mark.parametrize(("site", "kind"), [(kind, kind) for kind in CLOCKS], indirect=["site"], ids=list(CLOCKS))
def test_branch_finished_by_hand_is_paid_once(site: Transfers, kind: str) -> None:
    finish_by_hand(site, site.pay(), kind)
    site.is_broken = False
    assert site.audit() == [-10, 10]
    assert not site.client.admin.damages().total


def test_repair_after_successful_retry_changes_nothing(site: Transfers) -> None:
    txid = site.pay()
    site.is_broken = False
    assert site.audit() == [-10, 10]
    finish_by_hand(site, txid, "sqlite")
    assert site.audit() == [-10, 10]


def test_messages_about_failing_confirm_name_the_procedure(site: Transfers, caplog: pytest.LogCaptureFixture) -> None:
    txid = site.pay()
    assert HEADING in run(site, f"raftcoord txn close bank-b {txid} --as ann --why stuck -y", succeeds=False)
    until(lambda: HEADING in run(site, f"raftcoord txn why {txid}"))
    lines = [line for line in caplog.messages if "KeyError" in line]
    assert lines
    assert [line for line in lines if HEADING not in line] == []


def test_failing_confirms_log_few_tracebacks(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with closing(Bank("bank-b", f"sqlite:///{tmp_path}/b.db", lambda: True)) as bank:
        bank.prepare(txid := TxId.new(), 10)
        for _ in range(100):
            bank.run([interface.Commit(txid)])
        assert 0 < len(caplog.records) < 20
        bank.is_broken = lambda: bool(1 / 0)
        bank.run([interface.Commit(txid)])
        assert "ZeroDivisionError" in caplog.text


def test_duplicates_of_slow_failing_confirm_share_one_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participant, "GROUP_COMMIT_S", 0)  # every call counts as slow
    calls = 0

    def is_broken() -> bool:
        nonlocal calls
        calls += 1
        return True

    with closing(Bank("bank-b", f"sqlite:///{tmp_path}/b.db", is_broken)) as bank:
        bank.prepare(txid := TxId.new(), 10)
        bank.run([interface.Commit(txid)])
        replies = bank.run([interface.Commit(txid) for _ in range(5)])
    assert [type(reply) for _, reply in replies] == 5 * [interface.ParticipantFailed]
    assert calls == 2


def test_healthy_branch_is_queried_before_failing_ones() -> None:
    branches = in_doubt.InDoubtBranches(random.Random(0), WorkerBounds())
    for _ in range(320):
        branches.add(failing := TxId.new(), 0, 0)
        branches.record_failure(failing, "KeyError", 0)
    branches.add(healthy := TxId.new(), 1, 1)
    assert branches.take_due_queries(1)[0].txid == healthy


@pytest.mark.parametrize("is_closed", [False, True])
def test_renamed_participant_keeps_commit(site: Transfers, caplog: pytest.LogCaptureFixture, is_closed: bool) -> None:
    txid = site.pay()
    site.stop("bank-b")
    if is_closed:
        run(site, f"raftcoord txn close bank-b {txid} --as ann --why renamed -y")
    site.is_broken = False
    site.serve("credits")
    former = until(lambda: re.findall(r"serve it as (\S+)", caplog.text))[0]
    site.serve(former)
    until(lambda: query(site.url, "SELECT state FROM raftcoord_branches") == ["committed"])
    assert site.audit() == [-10, 10]


def test_retired_participant_is_forgotten_after_its_commits(site: Transfers) -> None:
    txid = site.pay()
    site.stop("bank-b")
    assert "forget" not in absence(site).text
    assert str(txid) in run(site, absence(site).run)
    unconfirmed = run(site, "raftcoord participant forget bank-b --as ann", succeeds=False)
    assert "bank-b has 1 open commit" in unconfirmed
    site.is_broken = False
    site.serve(re.findall(r"serve it as (\S+)", unconfirmed)[0])
    assert site.audit() == [-10, 10]
    site.stop("bank-b")
    assert "warning" not in run(site, f"{absence(site).run} -y")
    assert [row.name for row in site.client.admin.participants()] == ["bank-a"]


def test_forget_with_open_commit_warns_and_succeeds(site: Transfers) -> None:
    site.pay()
    site.stop("bank-b")
    assert "1 open commit" in run(site, "raftcoord participant forget bank-b --as ann -y")
    site.is_broken = False
    site.serve("bank-b")
    assert site.audit() == [-10, 10]


def test_renamed_participant_keeps_restored_commit(site: Transfers, caplog: pytest.LogCaptureFixture) -> None:
    site.pay()
    (prepared,) = read_rows(site.url, "raftcoord_branches")
    site.is_broken = False
    assert site.audit() == [-10, 10]
    site.stop("bank-b")
    run_transaction(site.url, "DELETE FROM bookings", f"REPLACE INTO raftcoord_branches VALUES {prepared!r}")
    site.serve("credits")
    until(lambda: "serve it as bank-b" in caplog.text or not has_prepared_branch(site))
    site.serve("bank-b")
    until(lambda: not has_prepared_branch(site))
    assert site.audit() == [-10, 10]


def test_forget_warns_of_another_name_for_the_same_state(site: Transfers) -> None:
    txid = site.pay()
    site.stop("bank-b")
    site.is_broken = False
    site.serve("credits")
    run(site, f"raftcoord txn close bank-b {txid} --as ann --why renamed -y")
    assert "same state as credits" in run(site, "raftcoord participant forget bank-b --as ann", succeeds=False)
    audit = f"raftcoord doctor --audit --participant bank-b={site.url} --without bank-a --without credits"
    assert str(txid) in run(site, audit, succeeds=False)
    site.serve("bank-b")
    until(lambda: not has_prepared_branch(site))
    run(site, audit)
    assert site.audit() == [-10, 10]


def test_overdue_branch_from_before_recovery_leads_to_audit(site: Transfers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OVERDUE_MS", 0)
    txid = site.pay()

    def list_overdue(lost_until_ms: int) -> list[str]:
        status = {**site.client.admin.node_info(), "lost_until_ms": lost_until_ms}
        return [problem.text for problem in find_problems({"n1": status}) if "KeyError" in problem.text]

    assert HEADING in until(lambda: list_overdue(txid.ms))[0]
    (text,) = until(lambda: list_overdue(txid.ms + 1))
    assert "raftcoord doctor --audit --participant bank-a=URL --participant bank-b=URL" in text
    assert HEADING not in text
