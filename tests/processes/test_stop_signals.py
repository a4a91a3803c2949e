"""A daemon stops at whichever moment the signal arrives."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.processes.ports import find_free_ports

pytestmark = pytest.mark.real_start

# A signal does not interrupt a wait if another thread receives it, or if it arrives just before the system call.
WITHOUT_INTERRUPTION = """
import signal, sys, threading, time
from raftcoord.processes import daemon

def receive():
    time.sleep(0.2)
    signal.pthread_kill(threading.get_ident(), signal.Signals[sys.argv[1]])

daemon.on_stop((stop := daemon.StopEvent()).record_signal)
assert not stop.wait(0) and not stop.wait(0.01)
threading.Thread(target=receive).start()
assert stop.wait()
"""

# Python can run the handler while the main thread is inside a method of the event, and holds its lock.
AT_EACH_LINE = """
import itertools, signal, sys, threading
from raftcoord.processes import daemon

def signal_at_line(frame, event, argument):
    if event == "line" and next(lines) == chosen:
        signal.raise_signal(signal.SIGTERM)
    return signal_at_line

for chosen in itertools.count():
    stop, lines = daemon.StopEvent(), itertools.count()
    daemon.on_stop(stop.record_signal)
    other = threading.Thread(target=stop.wait, daemon=True)
    other.start()
    sys.settrace(signal_at_line)
    {call}
    sys.settrace(None)
    if next(lines) <= chosen:
        break
    assert stop.is_set()
    stop.set()
    other.join()
assert chosen > 5
"""

# The wait for a database has handlers of its own, which do not see an earlier signal.
BEFORE_WAIT_FOR_DATABASE = """
import os, signal, sys
from raftcoord.processes import daemon
from raftcoord_cli.entry import main

def install_and_signal(stop, install=daemon.on_stop):
    handlers, daemon.on_stop = install(stop), install
    signal.raise_signal(signal.SIGTERM)
    return handlers

daemon.on_stop = install_and_signal
os.environ.update(RAFTCOORD_URL="none", RAFTCOORD_RESOURCES=f"shop=postgresql://127.0.0.1:{sys.argv[1]}/shop")
sys.argv[1:] = ["worker", "mail"]
main()
"""


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_signal_that_interrupts_no_system_call_ends_the_wait(name: str) -> None:
    assert subprocess.run([sys.executable, "-c", WITHOUT_INTERRUPTION, name], timeout=20, check=False).returncode == 0


@pytest.mark.parametrize("call", ["stop.wait(0.001)", "stop.set()"])
def test_signal_inside_the_stop_event_does_not_deadlock(call: str) -> None:
    program = AT_EACH_LINE.format(call=call)
    assert subprocess.run([sys.executable, "-c", program], timeout=20, check=False).returncode == 0


def test_worker_with_unreachable_database_stops_after_early_signal(tmp_path: Path) -> None:
    (tmp_path / "mail.py").write_text("import raftcoord\n@raftcoord.task\ndef mail(key): pass\n")
    command = [sys.executable, "-c", BEFORE_WAIT_FOR_DATABASE, str(find_free_ports(1)[0])]
    assert subprocess.run(command, cwd=tmp_path, timeout=20, check=False).returncode == 0
