"""``raftcoord report`` merges JSON and HTML reports into one table."""

import json
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as Xml

import pytest
from click.testing import CliRunner

from raftcoord.tools.drills.reports.html import render_page
from raftcoord.tools.drills.series import SeriesReport, SkippedDrill
from raftcoord_cli.main import main
from tests.tools.drills.reports.sample_reports import HOSTILE_TEXT, SANITIZED_TEXT, TXID, element_text, make_run, report


def cli(*arguments: object) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["report", *map(str, arguments)])
    return result.exit_code, result.output


def write_report(path: Path, value: Any) -> Path:
    path.write_text(value if isinstance(value, str) else json.dumps(value))
    return path


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Write a JSON report, an HTML report of several drills, and an error report."""
    several = SeriesReport(
        [make_run(report("fog", broken=True, text=HOSTILE_TEXT)), make_run(report("calm"))],
        [SkippedDrill("long", "it is")],
    )
    monkeypatch.setenv("COLUMNS", "200")
    return [
        write_report(tmp_path / "one.json", report().to_json()),
        write_report(tmp_path / "several.html", render_page(several)),
        write_report(tmp_path / "none.json", {"error": {"kind": "Unavailable", "message": "no node has led"}}),
    ]


def test_merged_report_lists_drills_and_sets_exit_code(files: list[Path]) -> None:
    code, output = cli(*files)
    assert code == 6
    rows = [line.split()[1:3] for line in output.splitlines()[3:7]]
    assert rows == [["storm", "HELD"], ["fog", "BROKEN"], ["calm", "HELD"], ["none", "NOT"]]
    assert output.splitlines()[-1] == "2 of 4 drills held, 1 BROKEN, 1 not run"
    assert (cli(files[0])[0], cli(files[2])[0]) == (0, 1)


def test_merged_report_can_be_merged_again(files: list[Path], tmp_path: Path) -> None:
    html, xml = tmp_path / "all.html", tmp_path / "all.xml"
    code, output = cli(*files, "--html", html, "--junit", xml, "-o", "json")
    joined = json.loads(output)
    assert (code, joined["held"], [each["drill"] for each in joined["left_out"]]) == (6, False, ["long"])
    again = json.loads(cli(html, "-o", "json")[1])
    assert [run["verdict"] for run in again["drills"]] == [run["verdict"] for run in joined["drills"]]
    text = element_text(Xml.fromstring(html.read_text()))
    assert f"fog: lost of transaction {TXID}: {SANITIZED_TEXT}" in text
    (suite,) = Xml.fromstring(xml.read_bytes())
    assert [suite.get(name) for name in ("tests", "failures", "errors", "skipped")] == ["5", "1", "1", "1"]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        "7",
        "<html></html>",
        '{"drill": "x", "held": false, "verdict": "", "violations": []}',
        "[" * 9999,
    ],
)
def test_invalid_report_file_is_rejected(files: list[Path], tmp_path: Path, text: str) -> None:
    strange, html = write_report(tmp_path / "strange.json", text), tmp_path / "all.html"
    code, output = cli(*files, strange, "--html", html)
    assert (code, f"{strange} does not contain a drill result" in output, html.exists()) == (2, True, False)
