"""A transaction, job or command leaves nothing behind for the next one."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.support.paths import program_environment


@pytest.mark.slow("it runs many pairs")
@pytest.mark.parametrize("width", ["common", pytest.param("all", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("name", ["Driver", "Alchemy", "Django", "Flask"])
def test_second_thing_behaves_as_it_does_alone(
    postgresql: DatabaseServer, tmp_path: Path, name: str, width: str
) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank:
        command = [sys.executable, "-m", "tests.judges.in_a_row.harness", name, bank.url, width]
        differences = subprocess.check_output(command, cwd=tmp_path, env=program_environment(), text=True)
    assert not differences, differences
