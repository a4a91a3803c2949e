"""raftcoord top fits the terminal, handles its keys, and restores the terminal at the end."""

import fcntl
import os
import pty
import signal
import struct
import subprocess
import termios
from collections.abc import Iterator

import pytest
from rich.console import Console

from raftcoord import Client, TxId, Verdict, testing
from raftcoord.types import State
from raftcoord_cli.cluster.top_screen import TopScreen, decode_keys
from raftcoord_cli.cluster.view import ClusterView
from tests.support.shell import PROGRAM, Terminal

COMMAND = [*PROGRAM, "top"]


def row(reason: str = "") -> dict[str, object]:
    outstanding = () if reason else ("bank-b",)
    return {"txid": TxId.new(), "state": State.ABORTED, "reason": reason, "outstanding": outstanding, "at_ms": 0}


def lines_of(screen: TopScreen, width: int, height: int) -> list[str]:
    console = Console(width=width, height=height, force_terminal=True, color_system=None)
    with console.capture() as captured:
        console.print(screen, end="")
    return captured.get().splitlines()


@pytest.mark.parametrize(("width", "height"), [(80, 24), (40, 10), (200, 60), (20, 3)])
@pytest.mark.parametrize("count", [0, 3, 100])
def test_screen_fits_terminal_and_shows_key_help(width: int, height: int, count: int) -> None:
    screen = TopScreen(ClusterView("demo", {}), [row("\x1b[2J no money " * 30) for _ in range(count)])
    for _ in range(count):
        screen.handle_key("down")
    lines = lines_of(screen, width, height)
    assert len(lines) == height
    assert max(map(len, lines)) <= width
    assert lines[-1].startswith("s order")


def test_narrow_screen_abbreviates_txid() -> None:
    waits = row()
    screen = TopScreen(ClusterView("demo", {}), [waits], now_ms=41_000)
    assert f"…{str(waits['txid'])[-6:]}  ABORTED       41 s  waits for bank-b" in lines_of(screen, 48, 24)
    assert any(line.startswith(str(waits["txid"])) for line in lines_of(screen, 80, 24))


def test_list_freezes_while_row_is_selected() -> None:
    screen = TopScreen(ClusterView("demo", {}), [row(), row()])
    assert not screen.is_frozen
    for key in decode_keys(b"\x1b[Bj\x1bOBx"):
        screen.handle_key(key)
    assert (screen.is_frozen, screen.chosen) == (True, 1)
    screen.handle_key("why")
    assert screen.opened == str(screen.rows[1]["txid"])
    for key in decode_keys(b"\x1b"):
        screen.handle_key(key)
    assert (screen.opened, screen.chosen) == ("", 1)
    screen.handle_key("back")
    assert not screen.is_frozen


@pytest.fixture(scope="module")
def cluster() -> Iterator[str]:
    with testing.cluster() as made:
        yield str(made.config.path)


@pytest.mark.parametrize(("end", "code"), [(b"q", 0), (b"\x03", 130)])
def test_terminal_is_restored_on_exit(cluster: str, end: bytes, code: int) -> None:
    txid = TxId.new()
    with Client.from_config(cluster) as client:
        client.decide(txid, Verdict.ABORT, reason="the account is empty")
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    before = termios.tcgetattr(theirs)

    def own_terminal() -> None:
        os.setsid()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    environment = {**os.environ, "TERM": "xterm"}
    environment.pop("COLUMNS", None)
    with subprocess.Popen(
        [*COMMAND, "-c", cluster],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env=environment,
        preexec_fn=own_terminal,
    ) as process:
        terminal = Terminal(ours)
        terminal.shows(b"\x1b[?1049h")
        terminal.shows(str(txid).encode())
        terminal.types(b"\r")
        terminal.shows(b"ABORTED is recorded")
        terminal.types(end)
        terminal.shows(b"\x1b[?1049l")
        assert process.wait(60) == code
    assert termios.tcgetattr(theirs) == before
    os.close(ours)
    os.close(theirs)
