"""raftcoord's own connections follow a password that changes, and never show it."""

import secrets
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import limits
from raftcoord.databases import drivers
from raftcoord.databases.protocols import LoginRefused, Statement
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.processes.logins import can_log_in
from tests.judges.logins.accounts import SECRET, Account, open_account
from tests.support.paths import program_environment


@pytest.fixture
def account(request: pytest.FixtureRequest) -> Iterator[Account]:
    server = request.getfixturevalue(f"own_{getattr(request, 'param', 'postgresql')}")
    with open_account(server.create_database(f"logins_{secrets.token_hex(4)}")) as made:
        yield made


@pytest.mark.slow("runs a shop in another process")
@pytest.mark.parametrize(
    ("server", "count"),
    [
        ("postgresql", 18),
        *(
            pytest.param(name, 300, marks=[pytest.mark.nightly, pytest.mark.cluster])
            for name in ("postgresql", "mariadb")
        ),
    ],
)
@pytest.mark.parametrize("framework", ["django", "flask", "fastapi"])
def test_orders_and_refunds_match_after_two_rotations(
    request: pytest.FixtureRequest, tmp_path: Path, framework: str, server: str, count: int
) -> None:
    url = request.getfixturevalue(f"own_{server}").create_database(f"rotations_{framework}_{count}")
    command = [sys.executable, "-m", "tests.judges.logins.shops", framework, url, str(count)]
    environment = program_environment() | {"RAFTCOORD_URL": "none"}
    if server == "mariadb":
        environment["RAFTCOORD_URL"] = f"raftcoord://{request.getfixturevalue('config').nodes[0].client}"
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert SECRET not in done.stdout + done.stderr
    assert not list(tmp_path.iterdir())
    print(framework, done.stdout)


@pytest.mark.parametrize(
    ("account", "driver"),
    [
        *(("postgresql", name) for name in ("psycopg", "psycopg2", "pg8000.dbapi")),
        *(
            pytest.param("mariadb", name, marks=pytest.mark.nightly)
            for name in ("pymysql", "MySQLdb", "mariadb", "mysql.connector")
        ),
    ],
    indirect=["account"],
)
def test_function_can_return_connection(account: Account, driver: str) -> None:
    module = pytest.importorskip(driver)
    place = {
        "host": "127.0.0.1",
        "port": account.parts.port,
        "dbname" if driver == "psycopg" else "database": account.parts.path[1:],
    }
    extra = {"use_pure": True} if driver == "mysql.connector" else {}
    raftcoord.connect_with(
        account.url, lambda: module.connect(user=account.user, password=account.password, **place, **extra)
    )
    outdated = account.current_url()
    for sql in ("CREATE TABLE notes (id int)", "INSERT INTO notes VALUES (1)"):
        account.rotate()
        with closing(drivers.connect(outdated)) as session:
            session.execute(Statement(sql))
    assert len(account.sql("SELECT * FROM notes")) == 1


def test_refused_login_names_remedies_that_work(account: Account, tmp_path: Path) -> None:
    with pytest.raises(LoginRefused, match=r"raftcoord\.connect_with.*passfile"):
        drivers.connect(account.url)
    raftcoord.connect_with(account.url, account.current_url)
    (file := tmp_path / "pgpass").touch(0o600)
    for _ in range(2):
        account.rotate()
        file.write_text(f"*:*:*:{account.user}:" + account.password.replace(":", r"\:"))
        drivers.connect_as_written(f"{account.url}?passfile={file}").close()
        drivers.connect(account.url).close()
    assert not can_log_in(ResourceConfig.from_url("shop", account.url)), "a resolver process has no function"


def test_errors_do_not_show_password(account: Account) -> None:
    mistakes: list[tuple[Any, type[Exception]]] = [
        (lambda: int(account.password), raftcoord.ConnectionLost),
        (lambda: account.password, raftcoord.ConfigError),
        (lambda: {"password": account.password}, raftcoord.ConfigError),
        (lambda: account.url.replace("@", f":{SECRET}/x@"), raftcoord.ConfigError),
        (lambda: account.url.replace("@", f":x@{SECRET}@"), LoginRefused),
    ]
    for function, error in mistakes:
        raftcoord.connect_with(account.url, function)
        with pytest.raises(error, match="connect_with") as raised:
            drivers.connect(account.url)
        assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_function_that_hangs_counts_as_outage(account: Account, monkeypatch: pytest.MonkeyPatch) -> None:
    answered = threading.Event()
    raftcoord.connect_with(account.url, lambda: answered.wait(10) and account.current_url())
    with monkeypatch.context() as patch:
        patch.setattr(limits, "RESOURCE_ANSWER_MS", 50)
        with pytest.raises(raftcoord.ConnectionLost, match="did not return"):
            drivers.connect(account.url)
    answered.set()
    drivers.connect(account.url).close()


@pytest.mark.slow("starts a local node")
def test_local_node_warns_that_resolver_lacks_function(
    account: Account, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    raftcoord.connect_with(account.url, account.current_url)
    try:
        raftcoord.Client.local(tmp_path, {"shop": account.current_url()}).close()
    finally:
        subprocess.run([Path(sys.executable).with_name("raftcoord"), "down", "-c", tmp_path], check=True, timeout=60)
    assert "cannot fetch the current login of 'shop'" in caplog.text


def test_unusable_declaration_is_refused() -> None:
    async def fetch() -> None: ...

    with pytest.raises(raftcoord.LocalProtocolError, match="synchronous function"):
        raftcoord.connect_with("postgresql://127.0.0.1/shop", fetch)
    with pytest.raises(raftcoord.ConfigError, match="no login"):
        raftcoord.connect_with("sqlite:///shop.db", str)


def test_flask_logs_in_with_special_characters_in_the_engine_url(
    account: Account, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    from raftcoord.flask import Raftcoord, runtime

    monkeypatch.setattr(runtime, "_states", {})
    monkeypatch.setattr("raftcoord.steps.functions.context.HOOKS", {})
    app = Flask(__name__)
    url = account.current_url().replace("://", "+psycopg://") + "?options=-c%20work_mem%3D5MB"
    app.config.update(SQLALCHEMY_DATABASE_URI=url, RAFTCOORD_URL="none")
    Raftcoord(SQLAlchemy(app)).init_app(app)
    with app.app_context():
        resource = ResourceConfig.from_url("default", runtime.get_state().urls["default"])
    with closing(drivers.connect(resource.url())) as session:
        assert session.execute(Statement("SHOW work_mem", reads=True)).rows[0][0] == "5MB"

    app = Flask(__name__, instance_path=str(tmp_path / "My Shop%2F"))
    app.config.update(SQLALCHEMY_DATABASE_URI="sqlite:///shop.db", RAFTCOORD_URL="none")
    Raftcoord(SQLAlchemy(app)).init_app(app)
    assert runtime.get_state(app).home.url().endswith("/My%20Shop%252F/shop.db")
