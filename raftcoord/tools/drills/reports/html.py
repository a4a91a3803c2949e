"""Renders drill reports as a self-contained HTML file.

The report opens with a one-page summary and ends with detailed figures. A Content Security Policy prevents the browser
from loading resources or running scripts.
"""

import html
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from raftcoord.api.reports.explain import Why
from raftcoord.api.reports.times import format_timestamp
from raftcoord.errors import AbortCause
from raftcoord.tools.drills.reports.markup import Markup, element, plot_timeline
from raftcoord.tools.drills.reports.report import DrillReport
from raftcoord.tools.drills.reports.text import (
    describe_faults,
    format_figures,
    format_kill_counts,
    format_omitted_faults,
    format_result,
    summarize_drill,
    summarize_series,
)
from raftcoord.tools.drills.rig.audit import VIOLATIONS_SHOWN_MAX
from raftcoord.tools.drills.rig.client_history import PhaseLatency, Timeline
from raftcoord.tools.drills.series import DrillRun, SeriesReport, summary_rows

_CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
RESULTS_TAG: Final = '<pre hidden="hidden" id="results">'
"""The opening tag of the JSON results embedded in a page."""

_COLUMNS: Final = ("drill", "verdict", "faults", "work done", "longest pause (s)", "time (s)")


def render_page(series: SeriesReport) -> str:
    """Render the complete HTML report, starting with an overview if there are several drills."""
    results = series.to_json()
    several = len(series.runs) + len(series.left_out) > 1
    title = "raftcoord drills" if several else f"raftcoord drill {series.runs[0].name}"
    clusters = {report.cluster for report in series.reports if report.cluster}
    return render_document(
        f"{title} on cluster {', '.join(sorted(clusters))}" if clusters else title,
        results,
        *(render_overview(results) if several else ()),
        *(_render_drill(run, titled=several) for run in series.runs),
        *(_render_appendix(report, titled=several) for report in series.reports),
    )


def render_document(title: str, results: Mapping[str, Any], *content: Markup, style: str = "") -> str:
    """Wrap ``content`` in an HTML page, and embed ``results`` as hidden JSON for `raftcoord report`.

    ``style`` adds CSS rules.
    """
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("meta", http_equiv="Content-Security-Policy", content=_CONTENT_SECURITY_POLICY),
        element("title", title),
        element("style", Markup(STYLE + style)),
    )
    body = element(
        "body",
        element("h1", title),
        *content,
        Markup(RESULTS_TAG + html.escape(json.dumps(results)) + "</pre>"),
    )
    return f"<!DOCTYPE html>\n{element('html', head, body, lang='en')}\n"


def render_overview(results: Mapping[str, Any]) -> Iterable[Markup]:
    """Render a table of all drills, followed by notes on skipped drills.

    ``results`` is the output of SeriesReport.to_json. If the results were merged from report files, an extra column
    shows each drill's file. Otherwise, each drill name links to that drill's section of the page.
    """
    lines = []
    for run, row in zip(results["drills"], summary_rows(results), strict=True):
        cells = [row.drill, element("span", row.verdict, class_=f"word {row.verdict}"), *row[2:]]
        if "file" in run:
            lines.append([run["file"], *cells])
        else:
            lines.append([element("a", row.drill, href=f"#{_section_id(row.drill)}"), *cells[1:]])
    heads = ("file", *_COLUMNS) if any("file" in run for run in results["drills"]) else _COLUMNS
    yield render_summary(summarize_series(results), render_table(heads, lines, numbers_from=len(heads) - 4))
    for each in results["left_out"]:
        where = f" in {each['file']}" if "file" in each else ""
        yield element("p", f"Left out{where}: {each['drill']}: {each['why']}")
    if results["not_begun"]:
        yield element("p", f"Not begun, because of Ctrl-C: {', '.join(results['not_begun'])}")


def render_summary(rows: Iterable[Sequence[str]], *more: Markup) -> Markup:
    """Render a summary: a table of (label, text) rows, followed by the HTML fragments in ``more``.

    When the report is printed, a page break follows the summary.
    """
    return element("div", render_table(("", ""), rows), *more, class_="summary")


def _section_id(name: str) -> str:
    return f"drill-{name}"


def _render_drill(run: DrillRun, *, titled: bool) -> Markup:
    """Render one drill's section, with its name as a heading if ``titled`` is set."""
    title = [element("h2", run.name)] if titled else []
    report = run.report
    if report is None:
        why = element("p", element("span", run.verdict, class_="word"), f": {run.error_message}", class_="verdict")
        return element("section", *title, why, id=_section_id(run.name))
    return element(
        "section",
        *title,
        element(
            "p",
            element("span", report.verdict_label, class_="word"),
            f": {format_result(report)}",
            class_=f"verdict {report.verdict_label}",
        ),
        render_summary(summarize_drill(report)),
        *_render_violations(report),
        *_render_actions(report),
        *(_render_timeline(report.timeline) if report.timeline else []),
        *_render_aborts(report),
        *_render_crash_cases(report),
        id=_section_id(run.name),
    )


def _render_appendix(report: DrillReport, *, titled: bool) -> Markup:
    """Render the figures and details needed to compare or reproduce a run."""
    return element(
        "div",
        element("h2", f"Appendix: {report.name}" if titled else "Appendix"),
        element("h3", "Figures"),
        render_table(("", ""), format_figures(report.figures), numbers_from=1),
        *_render_run_details(report),
    )


def _render_violations(report: DrillReport) -> Iterable[Markup]:
    if not report.violations:
        return
    yield element("h3", f"Broken promises: {len(report.violations)}")
    lines = [(each.kind, str(each.txid or ""), each.what) for each in report.violations[:VIOLATIONS_SHOWN_MAX]]
    yield render_table(("promise", "transaction", "what was found"), lines)
    if len(report.violations) > VIOLATIONS_SHOWN_MAX:
        yield element("p", f"The first {VIOLATIONS_SHOWN_MAX} are shown.")
    for each in report.violations[:VIOLATIONS_SHOWN_MAX]:
        if each.why is not None:
            yield from _render_history(each.why)


def _render_history(found: Why) -> Iterable[Markup]:
    """Render a transaction's history as reported by the nodes."""
    yield element("h3", "Transaction ", element("code", str(found.txid)))
    yield element("p", " ".join(found.sentences))
    lines = [(format_timestamp(each.at_ms), each.node or "-", each.text) for each in found.timeline]
    yield render_table(("when", "node", "what happened"), lines)
    yield from (element("p", each) for each in found.unknown)


def _render_actions(report: DrillReport) -> Iterable[Markup]:
    """Render the list of injected faults, numbered as in the plots."""
    yield element("h3", "Actions")
    if report.faults:
        yield element("ol", *(element("li", line) for line in describe_faults(report)))
    if more := format_omitted_faults(report):
        yield element("p", more)
    if killed := format_kill_counts(report):
        yield element("p", killed)
    if points := report.more.get("points"):
        yield render_table(
            ("killed at this point", "times"), [(str(point), str(count)) for point, count in points.items()], 1
        )


def _render_timeline(timeline: Timeline) -> Iterable[Markup]:
    yield element("h3", "Results for clients")
    if timeline.faults:
        yield element(
            "p", "A shaded band is a fault, from its beginning until it was healed. Its number is that of the list."
        )
    if timeline.leaders:
        yield element("p", "A dashed line is the first commit after a new leader was elected.")
    yield plot_timeline(timeline)
    yield render_table(
        ("latency of a commit", "commits", "p50", "p99"),
        [_format_phase_row(each) for each in timeline.phases],
        numbers_from=1,
    )


def _render_aborts(report: DrillReport) -> Iterable[Markup]:
    if not report.aborts:
        return
    yield element("h3", "Aborted transactions, by cause")
    if "banks" in report.figures and any(each.cause is AbortCause.VOTED_NO for each in report.aborts):
        yield element("p", "Some accounts are empty on purpose, so that some orders are refused.")
    lines = [(each.cause.value, each.example, f"{each.transactions:,}") for each in report.aborts]
    yield render_table(("cause", "example", "transactions"), lines, numbers_from=2)


def _format_phase_row(phase: PhaseLatency) -> Sequence[str]:
    latencies = ("-" if math.isnan(ms) else f"{ms:,.1f} ms" for ms in (phase.p50_ms, phase.p99_ms))
    return (phase.phase, f"{phase.commits:,}", *latencies)


def _render_crash_cases(report: DrillReport) -> Iterable[Markup]:
    """Render the crash matrix table, if the report has one."""
    if rows := report.more.get("rows"):
        names = ("pair", "killed", "point", "outcome", "told", "locks_free_s")
        cells = [(*(str(row[name]) for name in names), "held" if row["held"] else "BROKEN") for row in rows]
        yield element("h3", "Cases")
        yield render_table(("pair", "killed", "when", "outcome", "program was told", "locks free (s)", ""), cells)
    yield from (element("p", f"Not tested: {each}") for each in report.more.get("not_tested", ()))


def _render_run_details(report: DrillReport) -> Iterable[Markup]:
    about = report.details
    if about.command:
        yield element("h3", "To repeat it")
        yield element("p", element("code", about.command))
        yield element("p", f"Seed {report.seed}; {about.machine}; begun {about.began}")
    if report.directory is not None:
        yield element("p", "Files, logs and the history of the clients: ", element("code", str(report.directory)))


def render_table(heads: Sequence[str], rows: Iterable[Sequence[str]], numbers_from: int = 99) -> Markup:
    """Render a table. Columns from index ``numbers_from`` onwards are right-aligned."""

    def render_row(name: str, row: Sequence[str]) -> Markup:
        return element(
            "tr",
            *(
                element(name, cell, class_="number-cell") if number >= numbers_from else element(name, cell)
                for number, cell in enumerate(row)
            ),
        )

    head = [element("thead", render_row("th", heads))] if any(heads) else []
    return element(
        "div", element("table", *head, element("tbody", *(render_row("td", row) for row in rows))), class_="wide"
    )


STYLE: Final = """
:root { color-scheme: light dark; --page: #ffffff; --text: #1f2328; --soft: #59636e; --rule: #d1d9e0; --main: #0969da;
  --high: #bc4c00; --good: #1a7f37; --bad: #cf222e; --fault: rgb(207 34 46 / 13%); }
@media (prefers-color-scheme: dark) { :root { --page: #0d1117; --text: #e6edf3; --soft: #9198a1; --rule: #30363d;
  --main: #58a6ff; --high: #f0883e; --good: #3fb950; --bad: #f85149; --fault: rgb(248 81 73 / 22%); } }
* { box-sizing: border-box; }
body { max-width: 52rem; margin: 0 auto; padding: 1rem; background: var(--page); color: var(--text);
  font: 1rem/1.5 system-ui, sans-serif; overflow-wrap: break-word; }
@media print { .summary { break-after: page; } }
h1 { font-size: 1.5rem; } h2 { margin-top: 3rem; font-size: 1.3rem; } h3 { margin: 2rem 0 .5rem; font-size: 1rem; }
a { color: var(--main); } td a { white-space: nowrap; } code { font-size: .875rem; }
.verdict { padding: .5rem .75rem; border-left: .3rem solid var(--soft); } .word { font-weight: 600; }
.HELD { border-color: var(--good); } .HELD .word, .word.HELD { color: var(--good); }
.BROKEN { border-color: var(--bad); } .BROKEN .word, .word.BROKEN { color: var(--bad); }
.wide { overflow-x: auto; } table { border-collapse: collapse; font-size: .875rem; font-variant-numeric: tabular-nums; }
th, td { padding: .25rem .9rem .25rem 0; border-bottom: 1px solid var(--rule); text-align: left; vertical-align: top; }
th { color: var(--soft); font-weight: 500; vertical-align: bottom; }
.number-cell { text-align: right; } td.number-cell { white-space: nowrap; }
figure { margin: 1.5rem 0 2.5rem; } figcaption { margin-bottom: 1.4rem; }
figcaption span { color: var(--soft); font-size: .8rem; }
.area { position: relative; height: 8rem; margin: 0 2.2rem 0 3.4rem; font-size: .75rem; line-height: 1; }
svg { display: block; width: 100%; height: 100%; overflow: visible; }
path, line { fill: none; vector-effect: non-scaling-stroke; } .line { stroke-width: 1.75; stroke-linejoin: round; }
.grid { stroke: var(--rule); stroke-width: 1; } .fault { fill: var(--fault); }
.leader { stroke: var(--soft); stroke-width: 1.25; stroke-dasharray: 4 3; }
.line.main { stroke: var(--main); } .line.high { stroke: var(--high); } .under { fill: var(--main); opacity: .12; }
.under.high { fill: var(--high); }
.area > span { position: absolute; white-space: nowrap; color: var(--soft); }
.y { right: 100%; padding-right: .5rem; transform: translateY(50%); }
.x { top: 100%; padding-top: .4rem; transform: translateX(-50%); }
.area > .number { bottom: 100%; padding-bottom: .25rem; transform: translateX(-50%); color: var(--bad); }
.area > .name { left: 100%; padding-left: .4rem; transform: translateY(50%); font-weight: 600; }
.name.main { color: var(--main); } .name.high { color: var(--high); }
.pause { bottom: 0; height: 1.1rem; border-bottom: 3px solid var(--text); } .pause span { position: absolute; top: 0;
  color: var(--text); } .starts span { left: 0; } .ends span { right: 0; }
"""
