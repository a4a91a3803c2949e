"""The database servers for tests and the demo are found, installed if that is allowed, or reported as missing."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from raftcoord.databases.database import ServerNotInstalled
from raftcoord.databases.postgresql import server
from raftcoord.tools import database_servers as servers
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.paths import ROOT, quoted
from tests.support.until import until

BINARIES = ("postgres", "initdb", "pg_isready")
BUSY_BACKEND_QUERY = "SELECT 1 FROM pg_stat_activity WHERE query LIKE '%generate_series%' AND pid != pg_backend_pid()"
WITHOUT_MARIADB = """
def test_that_needs_it(mariadb): raise AssertionError
def test_that_needs_it_too(mariadb): raise AssertionError
def test_that_starts_one_itself():
    from raftcoord.tools.database_servers import DatabaseServer
    DatabaseServer("mariadb")
def test_of_what_refuses_to_run_without_it():
    from raftcoord.databases.database import ServerNotInstalled
    from raftcoord.tools.database_servers import DatabaseServer
    from raftcoord.errors import ConfigError
    try:
        DatabaseServer("mariadb")
    except ServerNotInstalled as error:
        raise ConfigError("not possible here") from None
def test_that_fails_for_another_reason():
    from raftcoord.errors import ConfigError
    raise ConfigError("wrong")
def test_that_does_not(): pass
"""


def make_stub_programs(directory: Path, *names: str) -> Path:
    """Create stub executables in ``directory`` and return the directory."""
    directory.mkdir(parents=True)
    for name in names:
        (directory / name).write_text("#!/bin/sh\nexit 1\n")
        (directory / name).chmod(0o755)
    return directory


@pytest.fixture
def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a machine with no database servers installed."""
    monkeypatch.setattr(server, "DEBIAN", tmp_path / "debian")
    monkeypatch.setattr(server, "WHEEL", "pgserver_of_this_test")
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "venv"))
    return tmp_path


def test_missing_server_error_gives_install_command(bare: Path) -> None:
    assert set(servers.find_missing_servers()) == {"PostgreSQL", "MariaDB"}
    with pytest.raises(ServerNotInstalled, match="apt-get install postgresql, or conda install -c conda-forge"):
        DatabaseServer("postgresql")
    with pytest.raises(ServerNotInstalled, match="apt-get install mariadb-server-core mariadb-client-core"):
        DatabaseServer("mariadb")


def test_postgresql_in_virtual_environment_is_found(bare: Path) -> None:
    installed = make_stub_programs(bare / "venv/postgresql/bin", *BINARIES)
    assert server.find() == installed


def test_postgresql_wheel_is_found_without_importing_it(bare: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_stub_programs(bare / "site/pgserver_of_this_test/pginstall/bin", *BINARIES)
    newest = make_stub_programs(bare / "site/pgserver_of_this_test/pginstall18/bin", *BINARIES)
    (bare / "site/pgserver_of_this_test/__init__.py").write_text("raise AssertionError('imported')\n")
    monkeypatch.syspath_prepend(str(bare / "site"))
    assert server.find() == newest
    assert "PostgreSQL" not in servers.find_missing_servers()
    on_path = make_stub_programs(bare / "path", *BINARIES)
    assert server.find() == on_path
    make_stub_programs(bare / "debian/9.6/bin", *BINARIES)
    own = make_stub_programs(bare / "debian/15/bin", *BINARIES)
    assert server.find() == own
    (own / "initdb").unlink()
    assert server.find() == bare / "debian/9.6/bin"


@pytest.mark.nightly
def test_skipped_server_is_reported_once_in_summary(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    (tmp_path / "test_it.py").write_text(WITHOUT_MARIADB)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "--rootdir",
        str(tmp_path),
        str(tmp_path),
    ]
    env = {**os.environ, "PATH": str(tmp_path), "PYTEST_ADDOPTS": "", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=env, cwd=tmp_path)
    lines = done.stdout.splitlines()
    assert done.returncode == 1, done.stdout + done.stderr
    assert lines[-1].startswith("1 failed, 1 passed, 4 skipped")
    (line,) = [line for line in lines[-5:] if "NOT TESTED" in line]
    assert line.startswith("NOT TESTED: MariaDB: no MariaDB server was found (apt-get install ")
    assert sum("NOT TESTED" in line for line in lines) == 1


def test_busy_server_restarts_after_kill(postgresql: DatabaseServer) -> None:
    """A busy PostgreSQL backend can outlive its parent and prevent a restart."""
    own = DatabaseServer("postgresql", durable=True)
    try:
        own.start()
        with ThreadPoolExecutor(1) as thread:
            working = thread.submit(run_long_query, own.url())
            with psycopg.connect(own.url(), autocommit=True) as watching:
                until(lambda: watching.execute(BUSY_BACKEND_QUERY).fetchone(), "the server is at work")
            own.kill()
            own.start()
            assert isinstance(working.exception(), psycopg.OperationalError)
        with psycopg.connect(own.url()) as again:
            assert again.execute("SELECT 1").fetchone() == (1,)
    finally:
        own.stop()
    assert not own.directory.exists()


def run_long_query(url: str) -> None:
    """Run a minute-long query, during which the backend does not notice its parent's death."""
    with psycopg.connect(url) as connection:
        connection.execute("SELECT count(*) FROM generate_series(1, 300000000)")


def ready_servers(tmp_path: Path, *, user: int, missing: str, apt_get: str, **settings: str) -> tuple[int, str, str]:
    """Run scripts/servers with only stubs on PATH. Return its exit code, apt-get's arguments and its output."""
    python = make_stub_programs(tmp_path / "venv/bin", "python") / "python"
    python.write_text(
        f'#!/bin/sh\n[ "$1" = -m ] && {{ echo "$@" >>{tmp_path}/pip; exit 1; }}\n'
        f'case " {missing} " in *" $3 "*) exit 0;; esac\nexit 1\n'
    )
    programs = ("redis-server", "valkey-server", "mongod", "nginx", "helm")
    present = [name for name in programs if name not in missing.split()]
    for_hosts = ("ip", "nft", "bwrap", "systemd-analyze", "useradd", "curl", "mount", "openssl", "sqlite3")
    stubs = make_stub_programs(tmp_path / "bin", "apt-get", "micromamba", "pgbouncer", *for_hosts, *present)
    (stubs / "apt-get").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/apt\n[ {apt_get} = works ]\n')
    (stubs / "micromamba").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/conda\n')
    (stubs / "find").symlink_to(str(shutil.which("find")))
    if "micromamba" in missing.split():
        (stubs / "micromamba").unlink()
    script = (
        f"set -euo pipefail; venv={tmp_path}/venv; say() {{ echo \"$*\" >&2; }}; id() {{ echo {user}; }}; "
        f". {quoted(ROOT)}/scripts/servers; ready_servers; echo done"
    )  # fmt: skip
    command, environment = [str(shutil.which("bash")), "-c", script], {"PATH": str(stubs), **settings}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    apt_log = tmp_path / "apt"
    return done.returncode, apt_log.read_text() if apt_log.exists() else "", done.stdout + done.stderr


@pytest.mark.parametrize("settings", [{"CI": "true"}, {"RAFTCOORD_INSTALL_SERVERS": "1"}])
def test_mariadb_is_installed_when_root_opts_in(tmp_path: Path, settings: dict[str, str]) -> None:
    code, apt_log, _ = ready_servers(tmp_path, user=0, missing="MariaDB", apt_get="works", **settings)
    assert (code, apt_log) == (
        0,
        "install -y -q --no-install-recommends mariadb-server-core mariadb-client-core\n",
    )


@pytest.mark.parametrize(("user", "settings"), [(0, {}), (1000, {"CI": "true"}), (0, {"CI": "false"})])
def test_nothing_is_installed_without_permission(tmp_path: Path, user: int, settings: dict[str, str]) -> None:
    code, apt_log, output = ready_servers(tmp_path, user=user, missing="MariaDB", apt_get="works", **settings)
    assert (code, apt_log) == (0, "")
    assert "RAFTCOORD_INSTALL_SERVERS=1" in output


def test_postgresql_is_installed_from_conda_forge(tmp_path: Path) -> None:
    code, apt_log, _ = ready_servers(tmp_path, user=1000, missing="PostgreSQL", apt_get="works")
    assert (code, apt_log) == (0, "")
    assert (tmp_path / "conda").read_text().endswith("--channel conda-forge postgresql\n")
    assert not (tmp_path / "pip").exists()


def test_postgresql_comes_from_debian_if_only_root_can_read_the_environment(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    code, apt_log, _ = ready_servers(tmp_path, user=0, missing="PostgreSQL", apt_get="works", CI="true")
    assert (code, apt_log) == (0, "install -y -q --no-install-recommends postgresql\n")
    assert not (tmp_path / "conda").exists()


@pytest.mark.parametrize("user", [0, 1000])
def test_postgresql_is_skipped_without_conda_or_permission(tmp_path: Path, user: int) -> None:
    code, apt_log, output = ready_servers(tmp_path, user=user, missing="PostgreSQL micromamba", apt_get="works")
    assert (code, apt_log) == (0, "")
    assert "apt-get install postgresql" in output


def test_failed_install_does_not_fail_the_run(tmp_path: Path) -> None:
    code, apt_log, output = ready_servers(tmp_path, user=0, missing="MariaDB PostgreSQL", apt_get="fails", CI="true")
    assert code == 0
    assert "done\n" in output
    assert "update -q\n" in apt_log
    assert not (tmp_path / "pip").exists()
    assert output.count("could not be installed") == 2


def test_nothing_is_installed_if_all_servers_exist(tmp_path: Path) -> None:
    code, apt_log, output = ready_servers(tmp_path, user=0, missing="neither", apt_get="works", CI="true")
    assert (code, apt_log, output) == (0, "", "done\n")
    assert not (tmp_path / "pip").exists()
    assert not (tmp_path / "conda").exists()


@pytest.mark.parametrize(
    ("settings", "packages"), [({}, []), ({"CI": "true"}, ["mysql-server=8.4", "valkey-server", "kubernetes-helm"])]
)
def test_conda_installs_missing_servers_only_on_request(
    tmp_path: Path, settings: dict[str, str], packages: list[str]
) -> None:
    (tmp_path / "conda").touch()
    assert ready_servers(tmp_path, user=1000, missing="MySQL valkey-server helm", apt_get="works", **settings)[0] == 0
    assert [line.split()[-1] for line in (tmp_path / "conda").read_text().splitlines()] == packages


@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def test_start_keeps_temporary_tables_of_other_servers(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    table = tmp_path / "#sql-temptable-1-2-3.MAI"
    table.touch()
    started = DatabaseServer(kind)
    try:
        started.start()
    finally:
        started.stop()
    assert table.exists()
