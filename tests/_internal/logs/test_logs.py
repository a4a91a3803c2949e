"""The log of a background process is bounded, and no line is lost in a rotation."""

import fcntl
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from raftcoord import limits
from raftcoord._internal.logs import log_setup
from raftcoord._internal.logs.sanitize import LOG_RECORD_LENGTH_MAX, JsonFormatter, OneLineFormatter
from raftcoord.processes import readiness
from raftcoord.processes.local_process import LocalProcess
from tests.support.until import until

pytestmark = pytest.mark.real_start

SMALL = 4_000

WRITER = """
import logging, os, sys
from raftcoord._internal.logs import log_setup
log_setup.log_to_stderr("%(message)s", bytes_max={small})
print("raftcoord node x ready: here", flush=True)
for number in range({lines}):
    logging.getLogger("x").info("{who} %06d", number)
print("{who} halted: a sentence that only stderr gets", file=sys.stderr, flush=True)
os._exit(1)
"""


def writer(who: str, lines: int) -> list[str]:
    return [sys.executable, "-c", WRITER.format(small=SMALL, who=who, lines=lines)]


def environment(log: Path) -> dict[str, str]:
    return {**os.environ, log_setup.FILE_VARIABLE: str(log)}


def written(log: Path) -> list[str]:
    return [line for file in log_setup.list_files(log) for line in file.read_text().splitlines()]


def run(log: Path, who: str, lines: int) -> subprocess.Popen[bytes]:
    with log.open("ab") as file:
        return subprocess.Popen(writer(who, lines), stdout=file, stderr=file, env=environment(log))


def test_rotation_bounds_size_and_loses_no_lines(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    assert run(log, "a", 5_000).wait() == 1
    sizes = [file.stat().st_size for file in log_setup.list_files(log)]
    assert len(sizes) == limits.LOG_FILES_KEPT + 1
    assert max(sizes) < SMALL + 200
    lines = written(log)
    assert lines[-1] == "a halted: a sentence that only stderr gets"
    numbers = [int(line.split()[1]) for line in lines[:-1]]
    assert numbers == list(range(numbers[0], 5_000))  # none is lost between two files
    assert all(file.stat().st_mode & 0o077 == 0 for file in log_setup.list_files(log) if file != log)


def test_two_processes_can_write_and_rotate_same_log(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    both = [run(log, who, 300) for who in ("a", "b")]
    assert [process.wait() for process in both] == [1, 1]
    lines = written(log)
    assert len([line for line in lines if "halted" in line]) == 2
    for who in ("a", "b"):
        numbers = [int(line.split()[1]) for line in lines if line.startswith(f"{who} 0")]
        assert numbers == sorted(numbers)
        assert numbers[-1] == 299
    assert all(file.stat().st_size < SMALL + 400 for file in log_setup.list_files(log))


@pytest.mark.parametrize("goes_on", [True, False])
def test_writer_waits_briefly_for_concurrent_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, goes_on: bool
) -> None:
    """Otherwise it would keep writing to the full file. If the other process is stopped, it does not wait."""
    log = tmp_path / "x.log"
    log.write_text("x" * SMALL)
    with log.open() as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        monkeypatch.setattr(log_setup.time, "sleep", lambda _: fcntl.flock(other, fcntl.LOCK_UN) if goes_on else None)
        log_setup.rotate_if_full(log, bytes_max=SMALL)
    assert log.exists() is not goes_on


def test_log_survives_kill_during_rotation(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    log.write_text("full\n" * SMALL)
    log.rename(tmp_path / "x.log.1")  # killed here: nothing has its name
    assert run(log, "a", 1).wait() == 1
    assert written(log)[-2:] == ["a 000000", "a halted: a sentence that only stderr gets"]


def test_rotation_requires_redirected_stderr(tmp_path: Path) -> None:
    """The variable may reach a process whose stderr belongs to a service manager."""
    log = tmp_path / "x.log"
    log.write_text("x" * 2 * SMALL)
    done = subprocess.run(writer("a", 3), capture_output=True, text=True, env=environment(log), check=False)
    assert done.stderr.splitlines()[0] == "a 000000"
    assert log_setup.list_files(log) == [log]


@pytest.mark.parametrize(("size", "rotated"), [(SMALL - 1, False), (SMALL, True)])
def test_full_log_is_rotated_before_start(tmp_path: Path, size: int, rotated: bool) -> None:
    log = tmp_path / "x.log"
    log.write_bytes(b"x" * size)
    log_setup.rotate_if_full(log, bytes_max=SMALL)
    assert log_setup.list_files(log) == [tmp_path / "x.log.1" if rotated else log]


@pytest.fixture
def process(tmp_path: Path) -> Iterator[LocalProcess]:
    program = (
        "import logging, signal, time; from raftcoord._internal.logs import log_setup\n"
        "log_setup.log_to_stderr('%(name)s: %(message)s'); hangups = []\n"
        "signal.signal(signal.SIGHUP, lambda *_: hangups.append(log_setup.on_hangup(lambda: exit(3))))\n"
        "print('raftcoord node x ready: here', flush=True)\n"
        "while not hangups: time.sleep(0.01)\n"
        "logging.getLogger('x').info('woken'); signal.pause()\n"
    )
    made = LocalProcess("node x", [sys.executable, "-c", program], tmp_path / "x.log", tmp_path / "x.pid")
    made.start()
    yield made
    made.kill()


def test_sighup_reopens_log_without_stopping(process: LocalProcess) -> None:
    process.wait_ready()
    old = process.log_path.with_name("moved.log")
    process.log_path.rename(old)  # as logrotate does
    pid = process.pid
    assert pid is not None
    os.kill(pid, signal.SIGHUP)
    until(lambda: "woken" in process.log_path.read_text())
    assert process.pid == pid
    assert "SIGHUP: this process keeps running" in process.log_path.read_text()
    assert "woken" not in old.read_text()


def test_log_file_variable_is_not_inherited(process: LocalProcess, tmp_path: Path) -> None:
    program = (
        "import os; from raftcoord._internal.logs.log_setup import log_to_stderr; "
        "log_to_stderr('%(message)s'); print(dict(os.environ))"
    )
    log = tmp_path / "y.log"
    with log.open("ab") as file:
        subprocess.run([sys.executable, "-c", program], stdout=file, stderr=file, env=environment(log), check=True)
    assert log_setup.FILE_VARIABLE not in log.read_text()


def test_follower_continues_across_rotation(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    log.write_text("before\n")
    follow = log_setup.LogFollower(log)
    with log.open("a") as old:
        print("one", file=old, flush=True)
        assert follow.read_new_lines() == ["one"]
        log.rename(tmp_path / "x.log.1")
        assert follow.read_new_lines() == []  # nothing has its name for a moment
        print("two", file=old, flush=True)
        log.write_text("three\nfo")
        assert follow.read_new_lines() == ["two", "three"]
        assert follow.read_new_lines() == []
    with log.open("a") as file:
        print("ur", file=file)
    assert follow.read_new_lines() == ["four"]
    follow.close()


def test_follower_reads_new_log_from_start(tmp_path: Path) -> None:
    follow = log_setup.LogFollower(tmp_path / "x.log")
    assert follow.read_new_lines() == []
    (tmp_path / "x.log").write_text("first\n")
    assert follow.read_new_lines() == ["first"]
    follow.close()


def test_last_lines_include_rotated_files(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    (tmp_path / "x.log.2").write_text("1\n2\n")
    (tmp_path / "x.log.1").write_text("3\n")
    log.write_text("4\n5\n")
    assert log_setup.read_last_lines(log, 2) == ["4", "5"]
    assert log_setup.read_last_lines(log, 4) == ["2", "3", "4", "5"]
    assert log_setup.read_last_lines(log, 0) == []


def test_json_log_includes_metadata_and_traceback(tmp_path: Path) -> None:
    program = (
        "import logging; from raftcoord._internal.logs import log_setup\n"
        "log_setup.log_to_stderr('%(message)s', node='n1')\n"
        "log = logging.getLogger('raftcoord.node'); log.warning('%s says\\n\\x1b[2J\\u202e', 'bank-a')\n"
        "log.info('x' * 1_000_000)\n"
        "try: 1 / 0\n"
        "except ZeroDivisionError: log.exception('halted')\n"
    )
    done = in_format("json", program)
    assert done.stderr.isascii()
    first, long, failed = map(json.loads, done.stderr.splitlines())
    assert datetime.fromisoformat(first.pop("time")).utcoffset() == timedelta(0)
    said = "bank-a says\n\x1b[2J\u202e"
    assert first == {"level": "WARNING", "node": "n1", "logger": "raftcoord.node", "message": said}
    assert len(long["message"]) == LOG_RECORD_LENGTH_MAX + len(" ...")
    assert (failed["level"], failed["message"]) == ("ERROR", "halted")
    assert failed["traceback"].endswith("ZeroDivisionError: division by zero")


def test_unknown_log_format_is_refused() -> None:
    done = in_format("jsn", "from raftcoord._internal.logs import log_setup; log_setup.log_to_stderr('%(message)s')")
    assert done.stderr.endswith("ConfigError: RAFTCOORD_LOG_FORMAT is 'jsn'; set it to text or json\n")


def test_log_level_does_not_hide_startup_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    program = (
        "import logging; from raftcoord._internal.logs import log_setup\n"
        "from raftcoord.processes import readiness as starting\n"
        "log_setup.log_to_stderr('%(message)s')\n"
        "log = logging.getLogger('raftcoord.node'); log.info('a detail'); log.warning('a warning'); "
        "starting.log.info('reading')"
    )
    monkeypatch.setenv(log_setup.LEVEL_VARIABLE, "warning")
    assert in_format("text", program).stderr == "a warning\nreading\n"
    monkeypatch.setenv(log_setup.LEVEL_VARIABLE, "loud")
    refused = in_format("text", program).stderr
    assert refused.endswith("RAFTCOORD_LOG_LEVEL is 'loud'; set it to debug, info, warning, error\n")


def in_format(form: str, program: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, log_setup.FORMAT_VARIABLE: form}
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, env=environment, check=False)


@pytest.mark.parametrize(
    "formatter", [OneLineFormatter("%(asctime)s n1 %(levelname)s %(name)s: %(message)s"), JsonFormatter({})]
)
def test_startup_progress_is_parsed_from_text_and_json(tmp_path: Path, formatter: logging.Formatter) -> None:
    log = tmp_path / "n1.log"
    log.touch()
    started = readiness.StartupLog("node n1", log)
    record = {"name": readiness.log.name, "levelname": "INFO", "msg": "reading decisions: 1,200 of 4,700, for 3 s"}
    log.write_text(formatter.format(logging.makeLogRecord(record)) + "\n")
    assert started.read_new_lines()
    started.close()
    assert started.reading == "reading decisions: 1,200 of 4,700, for 3 s"
