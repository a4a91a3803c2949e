"""Report files are self-contained, escape untrusted text, and are opened before the drill starts."""

import math
import re
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree as Xml

import pytest
from click.testing import CliRunner

from raftcoord.errors import AbortCause, Unavailable
from raftcoord.tools.drills.catalog import DRILLS
from raftcoord.tools.drills.drill import Drill
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.tools.drills.reports.files import render_junit as document
from raftcoord.tools.drills.reports.html import render_page
from raftcoord.tools.drills.reports.markup import linear_scale, logarithmic_scale
from raftcoord.tools.drills.reports.report import DrillReport, FaultRecord, OnEvent, RunDetails
from raftcoord.tools.drills.reports.text import summarize_drill
from raftcoord.tools.drills.rig.audit import AbortCount
from raftcoord.tools.drills.series import DrillRun, SeriesReport, SkippedDrill
from raftcoord_cli.main import main
from raftcoord_cli.terminal.errors import BROKEN
from tests.tools.drills.reports.sample_reports import HOSTILE_TEXT, SANITIZED_TEXT, TXID, element_text, make_run, report

AUDIT_FIGURES = {
    "transactions": 9,
    "committed": 9,
    "aborted": 0,
    "never_attempted": 0,
    "undecided": 0,
    "nodes_asked": 3,
    "banks": 4,
}


def parse_report(*runs: DrillRun, **more: object) -> Xml.Element:
    """Render a report and parse it as XML, which catches errors that a browser would tolerate."""
    written = render_page(SeriesReport(runs, **more))  # type: ignore[arg-type]
    assert written.startswith("<!DOCTYPE html>\n")
    return Xml.fromstring(written)


def test_html_report_is_self_contained() -> None:
    written = render_page(SeriesReport([make_run(report())]))
    assert not re.search(r"<script|<link|<img|<iframe|\bsrc=|url\(|@import|https?:|//", written)
    assert "default-src 'none'" in written.replace("&#x27;", "'")
    assert "prefers-color-scheme: dark" in written
    assert "width=device-width" in written


def test_untrusted_text_is_escaped() -> None:
    root = parse_report(make_run(report(broken=True, text=HOSTILE_TEXT)))
    assert [element for element in root.iter() if element.tag == "script"] == []
    assert element_text(root).count(SANITIZED_TEXT) >= 8, (
        "fault, healing, setting, violation, its timeline, cause, not tested"
    )


def test_plot_and_figure_of_different_things_do_not_share_a_name() -> None:
    """Many branches can be prepared while every client gets its outcome from its first call."""
    text = element_text(parse_report(make_run(report().with_figures({"once_in_doubt": 0}))))
    assert "Prepared branches" in text
    assert "transactions whose client had to ask again for the outcome" in text
    assert "in doubt" not in text


def test_plots_show_fault_bands_within_bounds() -> None:
    root = parse_report(make_run(report()))
    plots = root.findall(".//svg")
    assert [caption.findtext("strong") for caption in root.findall(".//figcaption")] == [
        "Commits per second",
        "Latency of a commit",
        "Transactions in flight",
        "Prepared branches",
    ]
    for plot in plots:
        bands = [(float(band.get("x", "")), float(band.get("width", ""))) for band in plot.findall("rect")]
        ((first, first_width), (second, second_width)) = bands
        assert (first, first_width) == (pytest.approx(200, abs=25), pytest.approx(300, abs=25))
        assert second + second_width == pytest.approx(1000), "what was not healed lasts to the end"
        for path in plot.findall("path"):
            numbers = [float(number) for number in re.findall(r"-?[0-9.]+", path.get("d", ""))]
            assert numbers
            assert min(numbers) >= 0
            assert max(numbers) <= 1000
    latency = plots[1]
    assert len(latency.findall("path")) == 4, "the pause is a gap in both lines"
    assert "longest pause 3.1" in element_text(root)


def test_scale_ends_at_round_number() -> None:
    assert [text for _, text in linear_scale([3.0, 187.0]).ticks] == ["0", "100", "200"]
    assert [text for _, text in linear_scale([math.nan]).ticks] == ["0", "0.5", "1"]
    assert [text for _, text in logarithmic_scale([4.0, 1500.0]).ticks] == ["1 ms", "10 ms", "100 ms", "1 s", "10 s"]
    for scale in (linear_scale([0.0, 7.3]), logarithmic_scale([0.3, 7.3])):
        assert 0 <= scale.place(7.3) <= 1


def test_html_report_shows_violation_with_history() -> None:
    text = element_text(parse_report(make_run(report(broken=True, text="a strange answer"))))
    assert "BROKEN\n: 1 broken promise" in text
    assert f"lost\n{TXID}\na strange answer" in text
    assert "Broken promises: 1" in text
    assert "Committed by n1." in text
    assert "2025-06-15 15:06:40.000Z\nn1\na strange answer" in text


def test_text_report_shows_transaction_history(monkeypatch: pytest.MonkeyPatch) -> None:
    drill = Drill("storm", "for a test", run=lambda *_: report(broken=True, text=HOSTILE_TEXT), takes=frozenset())
    monkeypatch.setitem(DRILLS, "storm", drill)
    code, output = cli()
    assert code == BROKEN
    assert f"History of transaction {TXID}\n  Committed by n1.\n\n  2025-06-15 15:06:40.000Z  n1  <script>" in output
    assert "\x1b" not in output.partition("History of transaction")[2].partition("Figures")[0]


def test_every_format_has_the_aborts_other_than_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    aborts = [
        AbortCount(AbortCause.VOTED_NO, 5000, "sold out"),
        AbortCount(AbortCause.DECIDED_ELSEWHERE, 1200, "resolved"),
        AbortCount(AbortCause.NO_ANSWER, 3, "bank-a did not vote"),
    ]
    made = replace(report(), aborts=aborts)
    monkeypatch.setitem(DRILLS, "storm", Drill("storm", "for a test", run=lambda *_: made, takes=frozenset()))
    counts = "1,203 (1,200 decided-elsewhere, 3 no-answer)"
    assert f"\n  aborts other than refusals: {counts}\n" in cli()[1]
    assert made.to_json()["temporary_aborts"] == {"decided-elsewhere": 1200, "no-answer": 3}
    page = element_text(parse_report(make_run(made)))
    assert f"Aborts other than refusals\n{counts}" in page
    assert "voted-no\nsold out\n5,000" in page


def test_drill_that_counts_no_aborts_does_not_report_zero() -> None:
    made = replace(report(), aborts=None)
    assert made.to_json()["temporary_aborts"] is None
    assert "refusals" not in element_text(parse_report(make_run(made)))


def test_report_starts_with_summary_and_ends_with_figures() -> None:
    about = RunDetails("No outcome is lost.", "raftcoord drill run storm --seed 1", "2 cores", "2026-01-31 12:00 UTC")
    killed = [FaultRecord(f"kill -9 of n{term}, the leader of term {term}", term) for term in (1, 2)]
    made = replace(
        report(), cluster="shop", details=about, faults=[*killed, FaultRecord(HOSTILE_TEXT, 3.0)], setting="3 nodes"
    )
    root = parse_report(make_run(made))
    summary = root.find(".//div[@class='summary']")
    assert summary is not None
    assert {row[0].text: row[1].text for row in summary.findall(".//tr")} == {
        "Cluster": "shop",
        "Tested": "No outcome is lost.",
        "Time": "2026-01-31 12:00 UTC, 12 s, start and audit included",
        "Load": "3 nodes",
        "Failures caused": f"killed the leader (2 times); {SANITIZED_TEXT}",
        "Aborts other than refusals": "0",
        "Next step": "None.",
    }
    text = element_text(root)
    heads = [
        "raftcoord drill storm on cluster shop",
        "Next step",
        "Actions",
        "Appendix",
        "Figures",
        "To repeat it",
    ]
    assert sorted(heads, key=text.index) == heads


def test_summary_gives_next_step_after_failure_or_ctrl_c() -> None:
    assert "keep the files in /t" in dict(summarize_drill(report(broken=True)))["Next step"]
    assert dict(summarize_drill(replace(report(), interrupted=True, figures=AUDIT_FIGURES)))["Next step"].startswith(
        "Run the drill"
    )


def test_series_report_starts_with_overview() -> None:
    fog = DrillRun("fog", None, Unavailable("no node has led"))
    root = parse_report(
        make_run(report()), make_run(report("calm")), fog, left_out=[SkippedDrill("rounds", "it takes long")]
    )
    first, second = root.findall(".//table")[:2]
    assert element_text(first).startswith("Result\n2 of 3 drills held, 1 not run")
    assert "Read the sections about fog." in element_text(first)
    rows = [[element_text(cell) for cell in row] for row in second.findall("tbody/tr")]
    assert [row[:2] for row in rows] == [["storm", "HELD"], ["calm", "HELD"], ["fog", "NOT RUN"]]
    targets = {element.get("id") for element in root.iter("section")}
    assert {link.get("href", "").removeprefix("#") for link in root.iter("a")} == targets
    assert "Left out: rounds: it takes long" in element_text(root)


def test_junit_has_one_case_per_drill() -> None:
    broken = report("fog", broken=True, text=HOSTILE_TEXT)
    error = DrillRun("calm", None, Unavailable("no node has led"))
    series = SeriesReport([make_run(report()), make_run(broken), error], [SkippedDrill("rounds", "it takes long")])
    (suite,) = Xml.fromstring(document(series.to_json()).encode())
    assert {name: suite.get(name) for name in ("tests", "failures", "errors", "skipped", "time")} == {
        "tests": "4",
        "failures": "1",
        "errors": "1",
        "skipped": "1",
        "time": "25.000",
    }
    ends = {case.get("name"): [each.tag for each in case] for case in suite}
    assert ends == {"storm": [], "fog": ["failure"], "calm": ["error"], "rounds": ["skipped"]}
    failure = suite.find("testcase/failure")
    assert failure is not None
    assert failure.get("message", "").startswith(f"BROKEN: fog: lost of transaction {TXID}: <script>")


# -- report paths


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Register a stub drill that raises for seed 3, and return the list of seeds that it runs with."""
    begun: list[int] = []

    def storm(options: DrillOptions, on_event: OnEvent) -> DrillReport:
        begun.append(options.seed)
        if options.seed == 3:
            raise Unavailable("no node has led")
        return report()

    monkeypatch.setitem(DRILLS, "storm", Drill("storm", "for a test", run=storm, takes=frozenset()))
    return begun


def cli(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["drill", "run", "storm", *arguments])
    return result.exit_code, result.output


def test_reports_overwrite_existing_files(begun: list[int], tmp_path: Path) -> None:
    html, xml = tmp_path / "r.html", tmp_path / "r.xml"
    html.write_text("older and longer" * 10_000)
    code, output = cli("--report", str(html), "--junit", str(xml))
    assert (code, output.splitlines()[-1].startswith("HELD: storm")) == (0, True)
    assert html.read_text().endswith("</html>\n")
    assert Xml.fromstring(html.read_text()).tag == "html"
    assert Xml.fromstring(xml.read_bytes()).tag == "testsuites"


@pytest.mark.parametrize("option", ["--report", "--junit"])
def test_unwritable_report_fails_before_drill_starts(begun: list[int], tmp_path: Path, option: str) -> None:
    code, output = cli(option, str(tmp_path / "absent" / "r.html"))
    assert (code, begun) == (2, [])
    assert "cannot be written: No such file or directory. Nothing was started" in output


def test_rejected_run_leaves_report_files_unchanged(begun: list[int], tmp_path: Path) -> None:
    new, old = tmp_path / "new.html", tmp_path / "old.html"
    old.write_text("old")
    assert cli("--report", str(new), "--junit", str(tmp_path / "absent" / "r.xml"))[0] == 2
    assert cli("--report", str(old), "--junit", str(tmp_path / "absent" / "r.xml"))[0] == 2
    assert [path.name for path in tmp_path.iterdir()] == ["old.html"]
    assert old.read_text() == "old"


def test_drill_error_appears_in_reports(begun: list[int], tmp_path: Path) -> None:
    xml = tmp_path / "r.xml"
    code, output = cli("--seed", "3", "--junit", str(xml), "--report", str(tmp_path / "r.html"))
    assert (code, "error: no node has led" in output) == (5, True)
    assert Xml.fromstring(xml.read_bytes()).find(".//error") is not None
    assert "NOT RUN" in (tmp_path / "r.html").read_text()
