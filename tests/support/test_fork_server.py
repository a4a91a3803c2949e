"""A forked program observes the same as one that starts normally."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import fork_server
from tests.support.paths import program_environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="NOT TESTED: the fork server, which needs Linux")

PROGRAM = """
import atexit, os, signal, sys
from sys import path
open('command', 'w').write(open('/proc/self/cmdline').read())
atexit.register(lambda: print(__name__, __import__("__main__").signal.getsignal(signal.SIGINT)))
print(sys.argv, sys.orig_argv, path, os.getcwd(), os.getppid(), os.umask(0), os.environ["COLOUR"], input())
print(os.getsid(0) == os.getpid(), sorted(os.listdir("/proc/self/fd")), sys.stdout.write_through, file=sys.stderr)
sys.exit(3)
"""


@pytest.mark.parametrize("how", [["-c", PROGRAM], ["-u", "-P", "program.py"], ["program.py"], ["-m", "program"]])
def test_forked_program_behaves_as_started_one(
    how: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    def run() -> tuple[int, bytes, bytes]:
        environment = program_environment() | {"COLOUR": "red"}
        options = {"cwd": tmp_path, "env": environment, "umask": 0o27, "start_new_session": True, "input": b"hello\n"}
        done = subprocess.run([sys.executable, *how, "a b"], capture_output=True, pass_fds=[file.fileno()], **options)
        return done.returncode, done.stdout, done.stderr

    (tmp_path / "program.py").write_text(PROGRAM)
    with Path(os.devnull).open() as file:
        forked = run()
        is_forked = fork_server.SERVER.name in (tmp_path / "command").read_text()
        monkeypatch.setattr(fork_server, "find_program", lambda *_: None)
        assert forked == run()
    assert (forked[0], is_forked) == (3, not request.config.getoption("real_starts"))


def test_program_is_forked_and_gets_signals(request: pytest.FixtureRequest) -> None:
    command = [sys.executable, "-u", "-c", "import signal; print(); signal.pause()"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        is_forked = fork_server.SERVER.name in Path(f"/proc/{process.pid}/cmdline").read_text()
        process.terminate()
    assert (process.returncode, is_forked) == (-signal.SIGTERM, not request.config.getoption("real_starts"))
