"""Writes, reads and merges drill report files."""

import html
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Self

from raftcoord._internal.files.text_files import decode_text
from raftcoord.errors import ConfigError
from raftcoord.tools.drills.reports.html import RESULTS_TAG, render_document, render_overview
from raftcoord.tools.drills.reports.markup import Markup, element


class ReportFile:
    """A context manager for a report file. Raises ConfigError if ``path`` is not writable.

    The file is opened before the drill so that a bad path fails immediately. An existing report is kept until the new
    one is written, and a new file is removed if it stays empty.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._is_new = not path.exists()
        try:
            self._file = path.open("r+" if not self._is_new else "x", encoding="utf-8")
        except OSError as error:
            raise ConfigError(
                f"the report {path} cannot be written: {error.strerror}. Nothing was started. Choose a file in a "
                "writable directory"
            ) from None

    def write(self, text: str) -> None:
        """Replace the file's contents with ``text``."""
        if self._file.seekable():
            self._file.truncate(0)
        self._file.write(text)
        self._file.flush()
        self._is_new = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        if self._is_new:
            self.path.unlink()


# -- JUnit XML --------------------------------------------------------------------------------------------------------


def render_junit(results: Mapping[str, Any]) -> str:
    """Render the output of SeriesReport.to_json as JUnit XML, with one test case per drill.

    A drill with a violation is reported as a failure. A drill that could not run is reported as an error. Omitted
    drills are marked as skipped. A drill's optional ``file`` key names its source report.
    """
    runs = results["drills"]
    skipped = [(each["drill"], each["why"]) for each in results["left_out"]]
    skipped += [(name, "Ctrl-C came before it") for name in results["not_begun"]]
    cases = [*map(_render_test_case, runs), *(_render_skipped_case(name, why) for name, why in skipped)]
    suite = element(
        "testsuite",
        *cases,
        name="raftcoord drills",
        tests=len(cases),
        failures=sum(run["held"] is False for run in runs),
        errors=sum(run["held"] is None for run in runs),
        skipped=len(skipped),
        time=f"{sum(map(_duration_s, runs)):.3f}",
    )
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{element("testsuites", suite)}\n'


def _render_test_case(run: Mapping[str, Any]) -> Markup:
    word, details = run["verdict"].partition(":")[0], []
    if run["held"] is None:
        details = [element("error", message=run["verdict"], type=word)]
    elif run["held"] is False:
        lines = (f"{each['kind']} {each['txid'] or ''}: {each['what']}" for each in run["violations"])
        details = [element("failure", "\n".join(lines), message=run["verdict"], type=run["violations"][0]["kind"])]
    where = ".".join(("raftcoord.drills", *([run["file"].replace(".", "_")] if "file" in run else [])))
    return element("testcase", *details, classname=where, name=run["drill"], time=f"{_duration_s(run):.3f}")


def _render_skipped_case(name: str, why: str) -> Markup:
    return element("testcase", element("skipped", message=why), classname="raftcoord.drills", name=name, time="0")


def _duration_s(run: Mapping[str, Any]) -> float:
    return float(run.get("figures", {}).get("wall_s") or 0.0)


# -- several files in one table ----------------------------------------------------------------------------------------


FILE_BYTES_MAX: Final = 256 << 20


def merge_reports(paths: Iterable[Path]) -> dict[str, Any]:
    """Merge report files into the format of SeriesReport.to_json, adding a ``file`` key to each drill.

    Each file is either the output of ``raftcoord drill run -o json`` or an HTML report, which embeds the same JSON. An
    invalid file raises ConfigError.
    """
    found: dict[str, list[Any]] = {"drills": [], "left_out": [], "not_begun": []}
    for path in paths:
        results = _read_report(path)
        found["drills"] += [{**run, "file": str(path)} for run in results["drills"]]
        found["left_out"] += [{**each, "file": str(path)} for each in results["left_out"]]
        found["not_begun"] += results["not_begun"]
    return {"held": all(run["held"] and not run.get("interrupted") for run in found["drills"]), **found}


def render_page(results: Mapping[str, Any]) -> str:
    """Render merged results as an HTML table, followed by a section for each drill that failed or could not run."""
    return render_document(
        "raftcoord drills",
        results,
        *render_overview(results),
        *(_render_failure(run) for run in results["drills"] if not run["held"]),
    )


def _render_failure(run: Mapping[str, Any]) -> Markup:
    word, _, details = run["verdict"].partition(": ")
    repeat = [element("p", element("code", run["command"]))] if run.get("command") else []
    verdict = element("p", element("span", word, class_="word"), f": {details}", class_=f"verdict {word}")
    return element("section", element("h2", f"{run['drill']} in {run['file']}"), verdict, *repeat)


def _read_report(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            text = decode_text(file.read(FILE_BYTES_MAX), path)
        if text.lstrip().startswith("<"):
            text = html.unescape(text.partition(RESULTS_TAG)[2].partition("<")[0])
        return _normalize_results(json.loads(text), path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    except ValueError, RecursionError, KeyError, TypeError, AttributeError:
        raise ConfigError(
            f"{path} does not contain a drill result; create one with `raftcoord drill run NAME -o json > "
            f"{path.stem}.json`, or with --report"
        ) from None


def _normalize_results(read: Any, path: Path) -> dict[str, Any]:
    """Normalize parsed JSON to the format of SeriesReport.to_json. The caller handles errors from malformed input."""
    if "error" in read:  # the drill could not be run
        details = f"NOT RUN: {read['error']['message']}"
        return {"drills": [{"drill": path.stem, "held": None, "verdict": details}], "left_out": [], "not_begun": []}
    results = read if "drills" in read else {"drills": [read], "left_out": [], "not_begun": []}
    for run in results["drills"]:
        is_valid = type(run["drill"]) is type(run["verdict"]) is str and run["held"] in (True, False, None)
        is_valid = is_valid and isinstance(run.get("cluster"), str | None)
        for value in run.get("figures", {}).values():
            is_valid = is_valid and isinstance(value, int | float | None)
        for each in run.get("violations", ()):
            is_valid = is_valid and {"kind", "txid", "what"} <= each.keys()
        if not is_valid or (run["held"] is False and not run["violations"]):
            raise ValueError
    return {
        "drills": results["drills"],
        "left_out": [{"drill": str(each["drill"]), "why": str(each["why"])} for each in results["left_out"]],
        "not_begun": [str(name) for name in results["not_begun"]],
    }
