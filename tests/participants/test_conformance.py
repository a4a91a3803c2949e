"""The SQLite participant and a toy pass the conformance suite, and each broken toy fails one test."""

import time
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.participants.conformance import ParticipantConformance
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from tests.participants import toy_participants
from tests.participants.toy_participants import Toy

TESTS = [name for name in dir(ParticipantConformance) if name.startswith("test_")]


def make_bank(directory: Path) -> SqliteParticipant:
    return SqliteParticipant(directory / "bank.db")


class TestSqliteParticipant(ParticipantConformance):
    importable = f"{__name__}:make_bank"

    def make(self, directory: Path) -> Participant:
        return make_bank(directory)

    def good_payload(self, number: int) -> Any:
        return [{"op": "set", "key": f"account{number}", "amount": number}]

    def bad_payload(self) -> Any:
        return [{"op": "add", "key": "account1", "amount": 0.1}]

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, SqliteParticipant)
        return participant.balances()


class TestToy(ParticipantConformance):
    importable = "tests.participants.toy_participants:Toy"
    patience_s = 0.1
    kind: type[Toy] = Toy

    def make(self, directory: Path) -> Participant:
        return self.kind(directory)

    def good_payload(self, number: int) -> Any:
        return f"word{number}"

    def bad_payload(self) -> Any:
        return {"word": 7}

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, Toy)
        return participant.shown()

    @contextmanager
    def outage(self, directory: Path) -> Iterator[None]:
        (directory / "down").touch()
        yield
        (directory / "down").unlink()


def failures_of(kind: type[Toy], tmp_path: Path) -> dict[str, str]:
    suite = TestToy()
    suite.kind = kind
    suite.importable = f"tests.participants.toy_participants:{kind.__name__}" if kind in KILLED else ""
    failed = {}
    for name in TESTS:
        directory = tmp_path / name
        directory.mkdir()
        try:
            getattr(suite, name)(directory)
        except unittest.SkipTest:
            pass
        except Exception as error:
            failed[name] = str(error)
    return failed


KILLED = (toy_participants.PreparesInMemory,)

MEANT: dict[type[Toy], str] = {
    toy_participants.NoTombstone: "test_an_abort_refuses_the_prepare_that_comes_late",
    toy_participants.TombstoneInMemory: "test_an_abort_refuses_the_prepare_that_comes_late",
    toy_participants.CommitsTheUnknown: "test_commit_of_an_unknown_txid_raises_not_prepared",
    toy_participants.CommitsTheAborted: "test_commit_of_an_aborted_txid_raises_not_prepared",
    toy_participants.PreparesInMemory: "test_a_yes_survives_kill_9",
    toy_participants.CommitsInMemory: "test_a_commit_takes_effect_and_lasts",
    toy_participants.DecidesByTime: "test_a_prepared_branch_does_not_end_with_time",
    toy_participants.RunsAgain: "test_a_finished_txid_never_runs_again",
    toy_participants.TakesAnyPayload: "test_a_prepared_txid_with_another_payload_is_refused",
    toy_participants.SaysNoToARepeat: "test_a_repeated_prepare_gets_the_same_yes",
    toy_participants.ForgetsItsResult: "test_a_repeated_prepare_gets_the_same_yes",
    toy_participants.CommitsTwice: "test_repeated_outcomes_change_nothing",
    toy_participants.RaisesOnABadPayload: "test_a_bad_payload_is_a_no_with_a_reason",
    toy_participants.RaisesOnNothing: "test_no_payload_whatever_raises",
    toy_participants.GivesNoReason: "test_a_bad_payload_is_a_no_with_a_reason",
    toy_participants.UndoesACommit: "test_abort_of_a_committed_txid_raises_and_changes_nothing",
    toy_participants.ForgetsItsCluster: "test_the_first_cluster_is_remembered_and_any_other_refused",
    toy_participants.ForgetsItsIdentity: "test_the_identity_stays_with_the_state",
    toy_participants.IdentityInMemory: "test_the_identity_stays_with_the_state",
    toy_participants.IdentityOfTheProgram: "test_another_state_has_another_identity",
    toy_participants.ShowsTooEarly: "test_a_commit_takes_effect_and_lasts",
    toy_participants.LeavesATrace: "test_an_abort_leaves_no_trace",
    toy_participants.ListsTooFew: "test_a_yes_is_listed_as_prepared_until_its_outcome",
    toy_participants.NeverReconnects: "test_participant_recovers_from_store_outage",
    toy_participants.RaisesOutageFromRun: "test_participant_recovers_from_store_outage",
    toy_participants.LosesARequest: "test_a_batch_answers_each_request_once_and_lets_none_spoil_another",
}

# These mistakes also break tests of other obligations.
TOUCHES_OTHERS = (toy_participants.PreparesInMemory, toy_participants.CommitsInMemory, toy_participants.ShowsTooEarly)


@pytest.mark.parametrize("kind", MEANT, ids=lambda kind: kind.__name__)
def test_each_broken_participant_fails_its_test(kind: type[Toy], tmp_path: Path) -> None:
    failed = failures_of(kind, tmp_path)
    assert MEANT[kind] in failed
    if kind not in TOUCHES_OTHERS:
        assert set(failed) == {MEANT[kind]}, failed


def test_every_scenario_catches_a_broken_participant() -> None:
    by_kill_9 = {name for name in TESTS if name.endswith("kill_9")}
    assert set(TESTS) - by_kill_9 == set(MEANT.values()) - by_kill_9


def test_identity_test_is_skipped_for_participant_without_identity(tmp_path: Path) -> None:
    """Participants that were written for 4e3fdea have no identity."""
    suite = TestToy()
    suite.kind = toy_participants.WithoutIdentity
    with pytest.raises(unittest.SkipTest, match="has no identity"):
        suite.test_the_identity_stays_with_the_state(tmp_path)


def test_failure_names_obligation(tmp_path: Path) -> None:
    failed = failures_of(toy_participants.CommitsTheUnknown, tmp_path)
    assert list(failed.values()) == ["obligation 4: commit of a txid that was never prepared did not raise NotPrepared"]


def test_slow_restart_does_not_use_up_the_deadline_of_a_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The suite's clock is behind until the last restart, so a deadline from before it has passed."""

    class Suite(TestSqliteParticipant):
        patience_s = 60.0

        def make(self, directory: Path) -> Participant:
            will_restart = directory.name == "crashing" and not any(directory.iterdir())
            clock.time = lambda: time.time() - 3600 * will_restart
            return super().make(directory)

    monkeypatch.setattr("raftcoord.participants.conformance.time", clock := SimpleNamespace())
    Suite().test_a_batch_answers_each_request_once_and_lets_none_spoil_another(tmp_path)
    with closing(make_bank(tmp_path / "crashing")) as bank:
        assert bank.balances() == {"account1": 1}
