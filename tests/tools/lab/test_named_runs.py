"""The five example runs and the commit costs in the manual match the lab's results."""

import math
import re
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from raftcoord.tools.lab.catalog import PROTOCOLS
from raftcoord.tools.lab.diagram import SequenceDiagram
from raftcoord.tools.lab.page import LabFindings, cost_rows
from raftcoord.tools.lab.play import run_scenario
from raftcoord.tools.lab.scenario import FAULTS, draw_scenario
from raftcoord.tools.lab.study import ProtocolMeasurements, TransactionResult, count_costs, evaluate_run
from raftcoord_cli.main import main
from tests.support.pages import MANUAL, table_rows
from tests.support.paths import ROOT

DOCS = ROOT / "docs"


class NamedRun(NamedTuple):
    name: str
    seed: int
    faults: str
    transaction: str

    @property
    def kinds(self) -> tuple[str, ...]:
        return () if self.faults == "none" else tuple(self.faults.split(","))


RUNS = [
    NamedRun(name, int(seed), faults, transaction)
    for name, seed, faults, transaction in re.findall(
        r"^\| ([A-E]) \| .* \| `raftcoord lab replay \S+ (\d+) --faults (\S+)` \| (t\d) \|$", MANUAL, re.MULTILINE
    )
]
CELLS = {name.strip("`"): cells for name, *cells in table_rows("protocol", "A")}
COSTS = [[name.strip("`"), *cells] for name, *cells in table_rows("protocol", "messages")]


def test_commit_costs_match_docs() -> None:
    findings = LabFindings(list(PROTOCOLS.values()), range(1), (), {})
    for protocol in findings.protocols:
        findings.prices[protocol.name] = ProtocolMeasurements(
            count_costs(protocol), count_costs(protocol, refused=True), ()
        )
    assert cost_rows(findings) == COSTS


def fate_of(name: str, run: NamedRun) -> tuple[TransactionResult, int]:
    """Return the transaction's result and the number of messages."""
    course = run_scenario(PROTOCOLS[name], draw_scenario(run.seed, run.kinds), letters=True)
    (fate,) = (each for each in evaluate_run(course).fates if each.transaction == run.transaction)
    return fate, sum(letter.transaction == run.transaction for letter in course.letters)


def in_words(fate: TransactionResult, messages: int, run: NamedRun) -> str:
    """Format a result as a cell of the documented table."""
    if run.faults == "none":
        return f"{fate.outcome_label}, {messages} messages"
    longest_s = max(fate.held_up_s, default=0.0)
    if longest_s == math.inf:
        return "**blocked**"
    word = f"**{fate.outcome_label}**" if fate.has_conflicting_outcomes else fate.outcome_label
    return f"{word}, {longest_s:.1f} s" if longest_s else f"{word}, at once"


def test_help_describes_every_fault_kind() -> None:
    text = " ".join(CliRunner().invoke(main, ["lab", "run", "--help"]).output.split())
    assert [kind for kind in FAULTS if f" {kind} (" not in text] == []


def test_docs_show_five_runs_per_protocol() -> None:
    assert [run.name for run in RUNS] == list("ABCDE")
    assert list(CELLS) == list(PROTOCOLS)
    assert {len(cells) for cells in CELLS.values()} == {5}


@pytest.mark.parametrize("name", [name for name in PROTOCOLS if name != "raftcoord"])
def test_replay_matches_docs(name: str) -> None:
    assert CELLS[name] == [in_words(*fate_of(name, run), run) for run in RUNS]


def test_documented_diagram_matches_replay() -> None:
    run = RUNS[1]
    course = run_scenario(PROTOCOLS["3pc"], draw_scenario(run.seed, run.kinds))
    drawn = SequenceDiagram(course, run.transaction).render_svg(alone=True)
    assert drawn == (DOCS / "pictures" / "three-phase-split.svg").read_text(encoding="utf-8")


@pytest.mark.nightly
def test_raftcoord_stays_consistent_and_never_blocks() -> None:
    """The docs give upper bounds, because raftcoord's timings change with its code."""
    for run, cell in zip(RUNS, CELLS["raftcoord"], strict=True):
        fate, messages = fate_of("raftcoord", run)
        assert fate.outcome_label in ("committed", "aborted")
        if run.faults == "none":
            assert cell == f"committed, {messages} messages"
            continue
        bound = re.fullmatch(r"one outcome, within (\d) s", cell)
        assert bound is not None, cell
        assert max(fate.held_up_s, default=0.0) <= int(bound[1])
