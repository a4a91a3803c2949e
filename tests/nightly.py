"""The tests that take hours, in parts.

Without a name all parts run, one at a time, and a failure does not end them. The last lines say how much each part
tested, and name the command that repeats each failure. Exit codes: 0 no failure, 1 a failure, 2 wrong
usage, 130 Ctrl-C.
"""

import argparse
import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parent.parent
PROGRAMS: Final = Path(sys.executable).parent
RAFTCOORD: Final = str(PROGRAMS / "raftcoord")
CORES: Final = os.cpu_count() or 1
MINUTES: Final = 75.0
"""For each part, if the user does not say."""

DRILL_OVERHEAD_S: Final = 20.0
"""A drill starts a cluster, and in the end waits until nothing is in doubt."""

INJECTED: Final = "planted or injected or test_broken_nodes"
"""Names of the tests that inject a bug, for pytest -k."""

DATABASES: Final = (
    "tests/databases",
    "tests/resolver",
    "tests/outbox",
    "tests/integrations",
    "tests/fastapi",
    "tests/judges/differential",
)
TRACED_DRIVERS: Final = ("sqlite3", "psycopg", "psycopg2", "pymysql", "mysqlclient", "mysql")

SILENCE: Final = "tests/judges/networks/silence"
REPLICATED: Final = "tests/judges/participants/replicated"
STORE_EVENTS: Final = "tests/judges/participants/store_events"
CHARGES: Final = "tests/judges/charges"
STORIES: Final = "tests.judges.steps"
SERVICE_STORIES: Final = "tests.judges.services"
INSTANCE_STORIES: Final = "tests.judges.instances"
HOMES: Final = ("postgresql", "mariadb", "mysql", "sqlite")

HUNTS: Final = {
    "--nodes 3": 0.07,
    "--nodes 5": 0.07,
    "--settings raftcoord.tools.sim.sagas:settings": 0.05,
    "--settings raftcoord.tools.sim.over_http:settings": 0.05,
    "--settings raftcoord.tools.sim.snapshots:settings": 0.05,
    "--settings raftcoord.tools.sim.blocks:settings": 0.05,
    "--settings raftcoord.tools.sim.joins:settings": 0.05,
    "--settings raftcoord.tools.sim.locks:settings": 0.07,
    "--faults none --settings raftcoord.tools.sim.locks:settings": 0.06,
    "--settings raftcoord.tools.sim.failovers:settings": 0.06,
    "--settings raftcoord.tools.sim.failovers:sagas": 0.03,
    "--settings raftcoord.tools.sim.failovers:locks": 0.06,
    "--settings raftcoord.tools.sim.lasting:settings": 0.03,
    "--settings raftcoord.tools.sim.bookings:settings": 0.05,
    "--settings raftcoord.tools.sim.bookings:sagas": 0.03,
    "--settings raftcoord.tools.sim.bookings:failovers": 0.03,
    "--settings raftcoord.tools.sim.bookings:http": 0.03,
    "--settings raftcoord.tools.sim.orders:settings": 0.04,
    "--settings raftcoord.tools.sim.orders:submits": 0.02,
    "--settings raftcoord.tools.sim.orders:failovers": 0.02,
    "--settings tests.tools.sim.instances:one": 0.01,
    "--settings tests.tools.sim.instances:two": 0.02,
    "--settings tests.tools.sim.instances:four": 0.03,
    "--settings tests.tools.sim.instances:sagas": 0.02,
}
"""Options of `raftcoord sim run`, each with its share of the time."""


class Done(NamedTuple):
    """A command that has ended, with the lines that it printed."""

    code: int
    lines: list[str]


class Night:
    """Runs the commands of one part, and counts the tests.

    ``minutes``: how long it may take. ``drill_s``: how long each drill makes faults, if the user has chosen that.
    ``scratch``: a directory for files.
    """

    def __init__(self, minutes: float, drill_s: float | None, scratch: Path) -> None:
        self.minutes = minutes
        self.drill_s = drill_s
        self.scratch = scratch
        self.began = time.monotonic()
        self.tested: Counter[str] = Counter()
        self.failed: list[str] = []
        """Commands that repeat a failure."""
        self.left_out: Counter[str] = Counter()
        self.not_tested: set[str] = set()
        """Lines of pytest, such as one about a missing database server."""

    @property
    def left_s(self) -> float:
        """The time that this part still has (s)."""
        return max(0.0, self.began + 60 * self.minutes - time.monotonic())

    def call(self, *command: str, **environment: str) -> Done:
        """Run a command, and show its output. Ctrl-C ends the command, a second Ctrl-C kills it."""
        print(f"\n== {shown(command, environment)}", flush=True)
        with subprocess.Popen(
            command,
            cwd=ROOT,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            process_group=0,  # Ctrl-C reaches it once: from here
        ) as process:
            assert process.stdout is not None
            lines = []
            try:
                for line in process.stdout:
                    print(line, end="", flush=True)
                    lines.append(line.rstrip("\n"))
            except KeyboardInterrupt:
                os.killpg(process.pid, signal.SIGINT)
                try:
                    for line in process.stdout:
                        print(line, end="", flush=True)
                except KeyboardInterrupt:
                    os.killpg(process.pid, signal.SIGKILL)
                raise
        self.not_tested.update(line for line in lines if line.startswith("NOT TESTED: ") and "nightly" not in line)
        return Done(process.returncode, lines)

    def check(self, kind: str, *command: str, **environment: str) -> None:
        """Run a command whose exit code is 0 unless it fails, and count it as one ``kind``."""
        if not self.left_s:
            self.left_out[kind] += 1
            return
        self.tested[kind] += 1
        if self.call(*command, **environment).code:
            self.failed.append(shown(command, environment))

    def tests(self, kind: str, *options: str, python: str = sys.executable, **environment: str) -> None:
        """Run pytest with several workers, and count the tests that passed as ``kind``.

        No test starts after the end.
        """
        pytest = [python, "-m", "pytest"]
        more = ["-n", str(CORES + 1), "-o", "faulthandler_timeout=14400"]
        end = str(time.time() + self.left_s)
        done = self.call(*pytest, *more, *options, **environment, RAFTCOORD_TESTS_END=end)
        summary = done.lines[-1] if done.lines else ""
        self.tested[kind] += sum(int(count) for count in re.findall(r"(\d+) passed", summary))
        failed = find_failed_tests(done.lines)
        self.failed += [shown([*pytest, "-m", "", name], environment) for name in failed]
        if done.code not in (0, 5) and not failed:  # 5: no test was selected
            self.failed.append(shown([*pytest, *options], environment))

    def hunt(self, share: float, *options: str) -> None:
        """Simulate new seeds for this share of the part's time, or until one fails."""
        share_s = 60 * self.minutes * share
        end = time.monotonic() + share_s
        count = max(CORES, int(share_s * CORES / 4))  # a seed takes a core one to four seconds
        while (left_s := end - time.monotonic()) > share_s / 20:
            first = random.SystemRandom().randrange(1 << 31)
            command = (RAFTCOORD, "sim", "run", "--seeds", f"{first}:{first + count}", *options)
            done = self.call(*command)
            if done.code:
                again = [line.strip() for line in done.lines if line.strip().startswith("raftcoord sim replay")]
                again = [line for line in again if " --plan " not in line]  # that is the same seed with fewer faults
                self.failed += again or [shown(command)]
                return
            self.tested["seeds"] += count
            took_s = left_s - (end - time.monotonic())
            count = max(CORES, int(count / took_s * (left_s - took_s) * 0.9))

    def drill(self, name: str, *options: str) -> None:
        """Run one drill with a new seed."""
        seed = random.SystemRandom().randrange(1 << 31)
        self.check("drills", RAFTCOORD, "drill", "run", name, *options, "--seed", str(seed))

    def tests_with(self, versions: str, *options: str) -> None:
        """Run both parts of the tests in the environment that ``scripts/versions`` makes for ``versions``."""
        command = ("scripts/versions", versions)
        code = self.call(*command, RAFTCOORD_VENV=sys.prefix).code
        if code == 0:
            self.tests("tests", "-m", "not nightly", *options, python=str(Path(sys.prefix, versions, "bin", "python")))
        elif code != 3:  # 3: there is no such Python, and the script has printed NOT TESTED
            self.failed.append(shown(command))

    def with_packages(self, *packages: str) -> str:
        """Install packages into a temporary directory, for PYTHONPATH."""
        directory = tempfile.mkdtemp(dir=self.scratch)
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target", directory)
        if self.call(*pip, *packages).code:
            self.failed.append(shown([*pip, *packages]))
        return directory


def find_failed_tests(lines: list[str]) -> list[str]:
    """Return each test once that pytest's own summary lists as failed.

    That is the last summary. Earlier ones are in the output of tests that run another pytest.
    """
    starts = [at for at, line in enumerate(lines) if re.fullmatch("=+ short test summary info =+", line)]
    summary = lines[starts[-1] :] if starts else []
    names = [found[1] for line in summary if (found := re.match(r"(?:FAILED|ERROR) (.+?)(?: - .*)?$", line))]
    return list(dict.fromkeys(names))  # a test can fail, and then have an error in its teardown


def shown(command: tuple[str, ...] | list[str], environment: dict[str, str] | None = None) -> str:
    """The command as a user types it in the repository."""
    words = [word.removeprefix(f"{ROOT}/") for word in command]
    settings = [f"{name}={value} " for name, value in (environment or {}).items() if name != "RAFTCOORD_TESTS_END"]
    return "".join(settings) + shlex.join(words)


def simulator(night: Night) -> None:
    """New seeds of the simulator keep every promise: transactions, sagas, HTTP services, snapshots, locks, blocks."""
    for options, share in HUNTS.items():
        night.hunt(share, *options.split())


def bugs(night: Night) -> None:
    """The simulator and the drills find each injected bug."""
    night.tests("injected bugs found", "-m", "nightly", "-k", INJECTED)


def drills(night: Night) -> None:
    """Every drill holds on real nodes: kill -9, pauses, bad disks, bad links."""
    listed = subprocess.run([RAFTCOORD, "drill", "ls", "-o", "json"], check=True, capture_output=True).stdout
    names = [drill["name"] for drill in json.loads(listed)["drills"] if not drill["name"].startswith("databases-")]
    random.shuffle(names)  # so that short runs differ
    duration_s = night.drill_s or max(5.0, night.left_s / len(names) - DRILL_OVERHEAD_S)
    for name in names:
        night.drill(name, "--duration", f"{duration_s:.0f}")


def kills(night: Night) -> None:
    """The books add up after kill -9 of every program in turn: sagas, a shop, an outbox, a queue of jobs."""
    count = max(10, round(200 * min(1.0, night.minutes / MINUTES)))
    for harness in ("participants.saga", "participants.shop", "participants.order", "outbox.outbox", "testing.page"):
        night.check("programs", sys.executable, "-m", f"tests.{harness}_kills", "--kills", str(count))


def steps(night: Night) -> None:
    """New generated stories with keys, steps and tasks leave the provider's books right, in each kind of database."""
    play_stories(night, STORIES, [*HOMES, "postgresql --no-nodes", "sqlite --no-nodes"])


def services(night: Night) -> None:
    """New generated stories with joined services commit exactly their successful calls, in each kind of database."""
    play_stories(night, SERVICE_STORIES, [f"{each} --nodes 3" for each in HOMES])


def instances(night: Night) -> None:
    """New generated stories with several instances keep the data exact, and unrelated orders commit."""
    play_stories(night, INSTANCE_STORIES, ["postgresql", "mariadb", "redis"])


def play_stories(night: Night, module: str, runs: list[str]) -> None:
    """Share the time between ``runs``, each of which is a database with options."""
    for at, arguments in enumerate(map(str.split, runs)):
        minutes, seed = night.left_s / 60 / (len(runs) - at), random.SystemRandom().randrange(1 << 31)
        command = (sys.executable, "-m", module, *arguments, "--seed", str(seed), "--minutes", f"{minutes:.2f}")
        done = night.call(*command)
        counts = re.findall(r"^(\d+) stories passed$", "\n".join(done.lines), re.MULTILINE)
        night.tested["stories"] += sum(map(int, counts))
        if done.code:
            night.failed += [line for line in done.lines if f" -m {module} " in line] or [shown(command)]


KAFKA: Final = """<project xmlns="http://maven.apache.org/POM/4.0.0">
<modelVersion>4.0.0</modelVersion><groupId>raftcoord</groupId><artifactId>kafka</artifactId><version>1</version><dependencies>
<dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>3.9.1</version></dependency>
</dependencies></project>"""


def fetch_kafka(night: Night) -> Path:
    jars = night.scratch / "kafka"
    (night.scratch / "pom.xml").write_text(KAFKA)
    if shutil.which("mvn"):
        copy = ("mvn", "-q", "-B", "-f", str(night.scratch / "pom.xml"), "dependency:copy-dependencies")
        night.call(*copy, f"-DoutputDirectory={jars}", "-DincludeScope=runtime")
    return jars


def install_drivers(night: Night, *more: str) -> str:
    """Install the drivers that the default environment lacks, and the packages ``more``, for PYTHONPATH."""
    compiled = ("mysqlclient", "mariadb") if shutil.which("mariadb_config") else ()
    return night.with_packages(*compiled, *more) if compiled or more else ""


def cases(night: Night) -> None:
    """Every test marked nightly passes. A repeated run omits the tests that have passed. It runs only if named."""
    environment = {"PYTHONPATH": install_drivers(night), "RAFTCOORD_KAFKA_LIBS": str(fetch_kafka(night))}
    night.tests("tests", "-m", "nightly", f"--resume={Path(sys.prefix, 'outcomes.tsv')}", **environment)


def brokers(night: Night) -> None:
    """Every message gets from the outbox to Kafka, RabbitMQ, NATS and Redis, in order, while all of them are killed."""
    jars = fetch_kafka(night)
    files = (f"tests/outbox/test_{name}.py" for name in ("brokers", "broker_failovers", "broker_options"))
    night.tests("tests", "-m", "", *files, RAFTCOORD_KAFKA_LIBS=str(jars))
    night.check("kills of brokers", sys.executable, "-m", "tests.outbox.broker_kills", RAFTCOORD_KAFKA_LIBS=str(jars))
    rates = ("-m", "tests.outbox.broker_rates", "--messages", "2k", "--pairs", "1")
    night.check("benchmarks", sys.executable, *rates, RAFTCOORD_KAFKA_LIBS=str(jars))


def databases(night: Night) -> None:
    """Transactions over databases hold at every point, with every driver; SQLAlchemy's own tests pass."""
    chosen = ("-k", f"not ({INJECTED})", "--ignore-glob=*/test_broker_*", *DATABASES)
    night.tests("tests", "-m", "nightly", *chosen, PYTHONPATH=install_drivers(night))
    tracers = [f"opentelemetry-instrumentation-{name}" for name in TRACED_DRIVERS]
    traced = install_drivers(night, "opentelemetry-sdk", *tracers)  # separately, because they can break FastAPI
    night.tests(
        "tests", "-m", "nightly", "tests/judges/participants/generated/test_generated_programs.py", PYTHONPATH=traced
    )
    night.drill("databases-transfers", "--duration", f"{night.drill_s or night.left_s / 8:.0f}")
    night.drill("databases-shop", "--duration", f"{night.drill_s or night.left_s / 8:.0f}")
    night.drill("databases-crash-matrix")
    older = night.with_packages("SQLAlchemy<2.1")
    night.tests(
        "tests",
        "-m",
        "",
        "tests/integrations",
        "tests/fastapi",
        "-k",
        "sqlalchemy or fastapi or flask",
        PYTHONPATH=older,
    )
    night.check("suites of SQLAlchemy", "scripts/sqlalchemy")


def fuzzing(night: Night) -> None:
    """Every decoder and the HTTP port accept random input, or refuse it with the documented error."""
    times = 40 * min(1.0, night.minutes / MINUTES)
    much = {"RAFTCOORD_FUZZ": "nightly", "RAFTCOORD_FUZZ_TIMES": f"{times:g}"}
    night.tests("tests with random input", "-m", "", "tests/judges/fuzz", **much)
    night.tests("tests with random input", "-m", "hypothesis", "--ignore=tests/judges/fuzz", **much)
    night.check("runs of schemathesis", "scripts/openapi", "300")


def silence(night: Night) -> None:
    """Every kind of connection recovers on a network that drops packets silently. The part `tests` includes it."""
    night.tests("silent faults", "-m", "nightly", "-n", "0", "-s", SILENCE)  # a worker would not print the table


def replicated(night: Night) -> None:
    """Participants keep the money exact through switchovers, failovers and moves of their databases."""
    night.tests("events", "-m", "", REPLICATED)


def stores(night: Night) -> None:
    """A participant stops in a wrong, older or lossy store, and continues through faults that lose nothing."""
    night.tests("events", "-m", "", STORE_EVENTS)
    orders = max(400, round(2_000 * min(1.0, night.minutes / MINUTES)))
    for concurrency in ("1", "8"):
        seed = random.SystemRandom().randrange(1 << 31)
        options = ("--orders", str(orders), "--concurrency", concurrency, "--seed", str(seed))
        night.check("long runs", sys.executable, "-m", "tests.judges.participants.store_events.long_run", *options)


def tests(night: Night) -> None:
    """All other tests marked nightly pass, and Kubernetes accepts the manifests; coverage is measured."""
    silence(night)
    night.tests("tests", "-m", "nightly", "-n", "0", "-s", CHARGES)  # a worker would not print the tables
    elsewhere = (*DATABASES, SILENCE, CHARGES, REPLICATED, STORE_EVENTS, "tests/judges/fuzz")
    others = [f"--ignore={path}" for path in elsewhere]
    night.tests("tests", "-m", "nightly", "-k", f"not ({INJECTED})", "--real-starts", *others)
    schemas = night.with_packages("kubernetes-validate")
    night.tests("tests", "tests/deploy", PYTHONPATH=schemas)
    measured = ("tests/core", "tests/consensus", "tests/node")
    night.tests("tests", *measured, "--cov", COVERAGE_FILE=str(night.scratch / "coverage"))


def lowest(night: Night) -> None:
    """The default tests pass with the oldest Python and the lowest versions of the dependencies."""
    night.tests_with("lowest", "--ignore=tests/repo/test_packaging.py")  # old packages spell their licences differently


def newest(night: Night) -> None:
    """The default tests pass with the newest Python, the newest dependencies and the frameworks' pre-releases."""
    night.tests_with("newest")


PARTS: Final[dict[str, tuple[Callable[[Night], None], int]]] = {
    "simulator": (simulator, 75),
    "bugs": (bugs, 45),
    "drills": (drills, 75),
    "kills": (kills, 20),
    "steps": (steps, 75),
    "services": (services, 40),
    "instances": (instances, 30),
    "brokers": (brokers, 20),
    "databases": (databases, 60),
    "replicated": (replicated, 10),
    "stores": (stores, 25),
    "fuzzing": (fuzzing, 45),
    "tests": (tests, 55),
    "lowest": (lowest, 20),
    "newest": (newest, 20),
    "silence": (silence, 8),
    "cases": (cases, 120),
}
"""Each with its usual time on two cores (min)."""
DEFAULT_PARTS: Final = [name for name in PARTS if name not in ("silence", "cases")]  # other parts include their tests


def run(names: list[str], minutes: float, drill_s: float | None, scratch: Path) -> int:
    """Run the parts, print how much each tested, and return the exit code."""
    ended: dict[str, Night] = {}
    stopped = False
    for name in names:
        ended[name] = night = Night(minutes, drill_s, scratch)
        try:
            PARTS[name][0](night)
        except KeyboardInterrupt:
            stopped = True
            break
    print()
    for name, night in ended.items():
        tested = ", ".join(f"{count:,} {kind}" for kind, count in night.tested.items()) or "nothing"
        left_out = "".join(f"; no time was left for {count:,} {kind}" for kind, count in night.left_out.items())
        print(f"{name:10} tested: {tested}; failed: {len(night.failed)}{left_out}")
    for line in sorted({line for night in ended.values() for line in night.not_tested}):
        print(line)
    if others := [name for name in DEFAULT_PARTS if name not in ended]:
        print(f"NOT TESTED: scripts/nightly {' '.join(others)}")
    failed = [command for night in ended.values() for command in night.failed]
    for command in failed:
        print(f"FAILED: {command}")
    return 130 if stopped else int(bool(failed))


def main() -> int:
    """Read the command line."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it for background jobs
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    listed = "\n".join(
        f"  {name:10} {minutes} min  {' '.join(str(part.__doc__).split())}" for name, (part, minutes) in PARTS.items()
    )
    parser = argparse.ArgumentParser(
        prog="scripts/nightly",
        description=__doc__,
        epilog=f"parts:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage="%(prog)s [-h] [--minutes MINUTES] [PART ...]",
    )
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help="see below; or only a number N: all parts, with N seconds per drill"
    )
    parser.add_argument("--minutes", type=float, default=MINUTES, help="for each part [default: %(default)g]")
    given = parser.parse_args()
    if given.parts == ["ls"]:
        print(listed)
        return 0
    drill_s = None
    if len(given.parts) == 1 and given.parts[0].isdecimal():
        drill_s = float(given.parts.pop())
    if unknown := [name for name in given.parts if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]!r}; the parts are {', '.join(PARTS)}")
    with tempfile.TemporaryDirectory() as scratch:
        return run(given.parts or DEFAULT_PARTS, given.minutes, drill_s, Path(scratch))


if __name__ == "__main__":
    sys.exit(main())
