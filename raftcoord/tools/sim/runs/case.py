"""Reduces a failing seed to a minimal fault plan and a timeline, for debugging."""

import platform
import shlex
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from raftcoord.errors import RaftcoordError
from raftcoord.tools.sim.checks.synced_disks import Violation
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.recipe import Recipe, plan_to_json
from raftcoord.tools.sim.runs.simulation import Report, Settings, Simulation
from raftcoord.tools.sim.runs.timeline import TracedRun

_GIT_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True)
class FailureCase:
    """A minimised, reproducible invariant violation.

    ``plan`` holds the faults that remain after shrinking. ``drawn`` is the original number of faults. ``replay`` is the
    command line that reruns the seed with all its faults.
    """

    seed: int
    invariant: str
    what: str
    txid: str
    settings: Settings
    plan: tuple[Fault, ...]
    drawn: int
    digest: int
    timeline: list[str]
    replay: str

    def to_json(self) -> dict[str, Any]:
        """Return the case as a JSON object."""
        return {
            "seed": self.seed,
            "invariant": self.invariant,
            "what": self.what,
            "txid": self.txid or None,
            "plan": plan_to_json(self.seed, self.settings, self.plan),
            "faults_drawn": self.drawn,
            "digest": f"{self.digest:08x}",
            "timeline": self.timeline,
            "replay": self.replay,
        }


def build_failure_case(seed: int, recipe: Recipe) -> FailureCase:
    """Rerun a failing seed, shrink its fault plan and trace the result.

    Raises RaftcoordError if the violation does not reproduce.
    """
    with recipe.build_context():
        shrunk = shrink(seed, recipe.build_settings())
        if shrunk is None:
            raise RaftcoordError(
                f"seed {seed} broke a promise in the first run but not in the second: the simulation depends on more "
                "than the seed. Check the last changes and your own participants for random numbers, clocks or the "
                "order of a set"
            )
        traced = TracedRun(seed, shrunk.settings, shrunk.plan)
    broken = traced.report.violation or shrunk.violation
    return FailureCase(
        seed,
        broken.invariant,
        broken.what,
        "" if broken.txid is None else str(broken.txid),
        shrunk.settings,
        shrunk.plan,
        shrunk.drawn,
        traced.report.digest,
        traced.format_transaction(broken.txid),
        format_command_line(seed, recipe),
    )


def format_command_line(seed: int, recipe: Recipe, more: Sequence[str] = ()) -> str:
    """Return the ``raftcoord sim replay`` command line that runs ``recipe``."""
    options: list[str] = []
    if recipe.nodes is not None:
        options += ["--nodes", str(recipe.nodes)]
    if recipe.kinds is not None:
        options += ["--faults", ",".join(recipe.kinds) or "none"]
    if recipe.duration_s is not None:
        options += ["--duration", f"{recipe.duration_s!r}"]
    if recipe.around:
        options += ["--with", recipe.around]
    if recipe.settings:
        options += ["--settings", recipe.settings]
    return shlex.join(["raftcoord", "sim", "replay", str(seed), *options, *more])


def describe_build() -> str:
    """Return the raftcoord and Python versions, plus the git commit when running from a checkout.

    A seed gives the same run only with the same code and Python.
    """
    version = f"raftcoord {metadata.version('raftcoord')}, Python {platform.python_version()}"
    root = Path(__file__).parents[3]
    if not (root / ".git").exists():
        return version
    try:
        git = ["git", "-C", str(root)]
        commit = _run_command([*git, "rev-parse", "--short=12", "HEAD"])
        changed = _run_command([*git, "status", "--porcelain", "--untracked-files=no"])
    except OSError, subprocess.SubprocessError:
        return version
    return f"{version}, commit {commit}{', with changes that are not committed' if changed else ''}"


def _run_command(words: list[str]) -> str:
    done = subprocess.run(words, capture_output=True, text=True, check=True, timeout=_GIT_TIMEOUT_S)
    return done.stdout.strip()


# -- the smallest plan -------------------------------------------------------------------------------------------------


RUNS_MAX: Final = 150

_MARGIN_S: Final = 0.5
_DURATION_S_MIN: Final = 1.0


@dataclass(frozen=True)
class ShrinkResult:
    """The result of shrinking: ``settings`` and ``plan`` still reproduce ``violation``.

    ``drawn`` is the original number of faults, and ``runs`` is the number of simulations that shrinking took.
    """

    settings: Settings
    plan: tuple[Fault, ...]
    violation: Violation
    drawn: int
    runs: int


def shrink(seed: int, settings: Settings, *, runs_max: int = RUNS_MAX) -> ShrinkResult | None:
    """Reduce a failing plan to the faults needed to violate the same invariant. Return None if the seed passes.

    Faults after the violation are dropped first. Delta debugging (Zeller and Hildebrandt, 2002, section 3) then removes
    halves, quarters and so on while the remainder still fails. Finally the duration is shortened. The search is bounded
    by ``runs_max`` simulations rather than by time, so its result is deterministic.
    """
    return _PlanShrinker(seed, settings, runs_max).run_search()


class _PlanShrinker:
    def __init__(self, seed: int, settings: Settings, runs_max: int) -> None:
        self._seed = seed
        self._settings = settings
        self._runs_left = runs_max
        self._runs = 0
        self._invariant = ""
        self._violation: Violation | None = None
        self._tried: dict[tuple[Fault, ...], bool] = {}
        self._other: tuple[tuple[Fault, ...], Violation] | None = None
        """The smallest plan that violated a different invariant."""

    def run_search(self) -> ShrinkResult | None:
        first = self._run(None)
        if first.violation is None:
            return None
        self._invariant, self._violation = first.violation.invariant, first.violation
        drawn = tuple(first.plan)
        best = drawn
        earlier = tuple(fault for fault in drawn if fault.at <= first.virtual_s)
        for smaller in ((), earlier):
            if len(smaller) < len(best) and self._reproduces_violation(smaller):
                best = smaller
                break
        best = self._minimize_plan(best)
        if self._other is not None and len(best) == len(drawn) > len(self._other[0]):
            best, self._violation = self._other
            self._invariant = self._violation.invariant
        self._shorten_duration(best, first.virtual_s)
        return ShrinkResult(self._settings, best, self._violation, len(drawn), self._runs)

    def _minimize_plan(self, plan: tuple[Fault, ...]) -> tuple[Fault, ...]:
        parts = 2
        while len(plan) > 1 and self._runs_left > 0:
            size = -(-len(plan) // parts)
            starts = range(0, len(plan), size)
            smaller = next(
                (rest for at in starts if self._reproduces_violation(rest := plan[:at] + plan[at + size :])), None
            )
            if smaller is not None:
                plan, parts = smaller, max(2, parts - 1)
            elif size == 1:
                break
            else:
                parts = min(len(plan), parts * 2)
        return plan

    def _shorten_duration(self, plan: tuple[Fault, ...], broken_s: float) -> None:
        """Reduce the simulation's duration if the plan still fails with the shorter one."""
        latest = max((fault.until for fault in plan), default=0.0)
        for end in (latest + _MARGIN_S, max(latest, broken_s) + _MARGIN_S):
            shorter = replace(self._settings, duration_s=max(_DURATION_S_MIN, round(end, 1)))
            if shorter.duration_s < self._settings.duration_s and self._reproduces_violation(plan, shorter):
                self._settings = shorter
                return

    def _reproduces_violation(self, plan: tuple[Fault, ...], settings: Settings | None = None) -> bool:
        if settings is None and plan in self._tried:
            return self._tried[plan]
        if self._runs_left <= 0:
            return False
        try:
            found = self._run(plan, settings).violation
        except Exception:  # the reduced plan crashes the simulator, which is a different failure
            found = None
        same = found is not None and found.invariant == self._invariant
        if same:
            self._violation = found
        elif found is not None and settings is None and (self._other is None or len(plan) < len(self._other[0])):
            self._other = (plan, found)
        if settings is None:
            self._tried[plan] = same
        return same

    def _run(self, plan: Sequence[Fault] | None, settings: Settings | None = None) -> Report:
        self._runs_left -= 1
        self._runs += 1
        return Simulation(self._seed, settings or self._settings, plan=plan).run()
