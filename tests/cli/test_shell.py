"""``raftcoord shell`` runs statements, and leaves nothing behind."""

import os
import pty
import re
import subprocess
from pathlib import Path

import pytest

from raftcoord import testing
from tests.support.shell import PROGRAM, Ended, Terminal, process, raftcoord


def run_shell(typed: str, directory: Path, *arguments: str) -> Ended:
    return process("shell", *arguments, stdin=typed, env={**os.environ, "TMPDIR": str(directory)})


@pytest.mark.nightly
def test_banner_examples_work(tmp_path: Path) -> None:
    done = run_shell(
        "rc.submit(pay(25)).state\n"
        "balances()\n"
        "rc.submit(pay(500)).reason\n"
        "_ = balances()\n"  # until then the accounts may be locked
        "(await arc.submit(pay(5))).committed\n"
        "_ = balances()\n"
        "from raftcoord import TxId; txid = TxId.new()\n"
        'cluster.fail_next("after-decision"); rc.submit(pay(1), txid=txid)\n'
        "rc.resolve(txid).state\n",
        tmp_path,
    )
    assert done.code == 0
    lines = [re.sub("^(>>> )+", "", line) for line in done.stdout.partition("Tab to complete")[2].splitlines()[2:]]
    assert lines[0] == "<State.COMMITTED: 1>"
    assert lines[1] == "{'bank-a': {'alice': 75, 'bob': 100}, 'bank-b': {'alice': 100, 'bob': 125}}"
    assert "account 'alice' has a balance of 75" in lines[2]
    assert lines[3] == "True"
    assert lines[4] == "<State.COMMITTED: 1>"
    assert re.fullmatch(r"InDoubt: the outcome of transaction .*", done.stderr.strip())
    assert list(tmp_path.iterdir()) == []


def test_shell_with_config_has_no_sample_banks(tmp_path: Path) -> None:
    with testing.cluster() as cluster:
        path = str(cluster.config.path)
        done = run_shell("len(rc.admin.nodes())\n'pay' in globals()\n", tmp_path, "-c", path)
    assert "Transactions that you submit here are real" in done.stdout
    assert ">>> 1\n" in done.stdout
    assert ">>> False\n" in done.stdout
    gone = raftcoord("shell", "-c", path)
    assert (gone.code, gone.stdout, gone.stderr.startswith("error: ")) == (2, "", True)


def test_shell_handles_tab_ctrl_c_and_ctrl_d(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    environment = {**os.environ, "TMPDIR": str(tmp_path), "TERM": "dumb"}
    with subprocess.Popen(
        [*PROGRAM, "shell"], stdin=theirs, stdout=theirs, stderr=theirs, env=environment, start_new_session=True
    ) as shell:
        try:
            terminal = Terminal(ours)
            terminal.shows(b">>> ")
            terminal.types(b"rc.submit_m\t")
            terminal.shows(b"submit_many(")
            terminal.types(b"\x15import time; print('now'); [time.sleep(0.05) for _ in range(2000)]\n")
            terminal.shows(b"\r\nnow")
            shell.send_signal(2)
            terminal.shows(b"interrupted")
            terminal.shows(b">>> ")
            terminal.types(b"await asyncio.sleep(0, State.COMMITTED)\n")
            terminal.shows(b"<State.COMMITTED: 1>")
            terminal.shows(b">>> ")  # the terminal swallows a Ctrl-D sent between prompts
            terminal.types(b"\x04")
            assert shell.wait(60) == 0
        finally:
            shell.kill()
            os.close(theirs)
            os.close(ours)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_temporary_cluster_has_a_node_even_if_the_url_is_none() -> None:
    done = process(
        "shell", stdin="print('nodes:', len(rc.admin.nodes()))\n", env={**os.environ, "RAFTCOORD_URL": "none"}
    )
    assert "nodes: 1" in done.stdout
