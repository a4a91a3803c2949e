"""`raftcoord doctor --participant` finds what would stop a participant, without an audit and before its first start."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord_cli.main import main
from tests.admin.doctor.rows import run_doctor
from tests.databases.banks import new_database
from tests.participants.redis import support as redis_support
from tests.support.lossy import KINDS, lossy
from tests.support.ports import CLOSED_PORT


def check(source: object) -> tuple[int, dict[str, Any]]:
    """Return the exit code, and the participant's only row."""
    code, rows = run_doctor("--participant", f"bank={source}")
    (row,) = [each for each in rows if each["subject"] == "participant bank"]
    return code, row


@pytest.mark.parametrize("kind", KINDS)
def test_lossy_server_gets_a_warning(kind: str, request: pytest.FixtureRequest) -> None:
    server = request.getfixturevalue(f"own_{kind}")
    url = server.create_database(new_database())
    assert check(url)[1]["verdict"] == "ok"
    with lossy(server) as setting:
        code, row = check(url)
    assert (code, row["verdict"]) == (0, "warning")  # the participant's class may accept the risk
    assert setting in row["what"]


def test_table_without_transactions_gets_a_warning(own_mariadb: DatabaseServer) -> None:
    url = own_mariadb.create_database(new_database())
    with closing(drivers.connect(url)) as session:
        execute(session, "CREATE TABLE logs (id INT) ENGINE = MyISAM")
        assert "ALTER TABLE `logs` ENGINE = InnoDB" in check(url)[1]["fix"]
        assert len(execute(session, "SHOW TABLES", reads=True).rows) == 1


def test_lossy_redis_gets_a_warning(tmp_path: Path) -> None:
    with redis_support.running(tmp_path) as server:
        assert check(server.url)[1]["verdict"] == "ok"
        server.db.config_set("appendfsync", "everysec")
        assert "appendfsync is everysec" in check(server.url)[1]["fix"]


@pytest.mark.parametrize("scheme", ["postgresql", "redis"])
def test_stopped_server_is_an_error(scheme: str) -> None:
    code, row = check(f"{scheme}://bob:s3cret@127.0.0.1:{CLOSED_PORT}/0")
    assert (code, row["verdict"]) == (5, "error")
    assert "s3cret" not in str(row)


def test_accounts_file_is_reported_as_not_checked(tmp_path: Path) -> None:
    assert check(tmp_path / "bank.db")[1]["verdict"] == "note"


def test_audit_refuses_a_target(config: Config) -> None:
    result = CliRunner().invoke(main, ["doctor", "--audit", "--to", "orders=redis://db", "-c", str(config.path)])
    assert result.exit_code == 2
    assert "--to cannot be combined with --audit" in result.output
