"""The manual's commands copy and restore the SQLite file of a participant that was killed."""

import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.admin.doctor.wallets import read_rows
from tests.support.pages import section
from tests.support.paths import ROOT, program_environment

PAY_AND_CRASH = """
import os, signal, sys
from raftcoord import TxId
from tests.admin.doctor.wallets import Wallet

wallet = Wallet("bob", sys.argv[1])
wallet.join("00112233aabbccdd")
for number in range(50):
    txid = TxId.new()
    wallet.prepare(txid, f"{sys.argv[2]} {number}")
    wallet.commit(txid)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="the sqlite3 program is not installed")
@pytest.mark.slow("it starts three processes")
def test_backup_and_restore_after_sigkill(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/bob.db"

    def pay_and_crash(name: str) -> None:
        command = [sys.executable, "-c", PAY_AND_CRASH, url, name]
        assert subprocess.run(command, cwd=ROOT, env=program_environment(), check=False).returncode == -signal.SIGKILL
        assert (tmp_path / "bob.db-wal").stat().st_size

    back_up, restore = re.findall(r"```sh\n(.*?)```", section("SQLite participants"), re.S)
    pay_and_crash("saved")
    subprocess.run(["sh", "-ec", back_up], cwd=tmp_path, check=True, umask=0o022)
    pay_and_crash("lost")
    (tmp_path / "bob.db").unlink()
    assert subprocess.run(["sh", "-ec", back_up], cwd=tmp_path, check=False).returncode != 0
    subprocess.run(["sh", "-ec", restore], cwd=tmp_path, check=True, umask=0o022)
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("bob-copy.db", "bob.db")] == [0o600, 0o600]
    pay_and_crash("later")
    assert read_rows(url) == sorted((f"{name} {number}", "paid") for name in ("saved", "later") for number in range(50))
