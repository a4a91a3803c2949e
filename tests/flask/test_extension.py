"""The extension's settings, workers and commands, and the pages that it must leave alone."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, nullcontext
from http.client import HTTPConnection
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from flask import Flask, g
from sqlalchemy import event, text

import raftcoord
from raftcoord import Client, ConfigError, Refused, job_context
from raftcoord.flask import testing
from tests.client.no_nodes.shop import Shop
from tests.flask.site import Order, db, post, raft, record, schedule
from tests.support.paths import program_environment
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

on_sqlite = pytest.mark.parametrize("shop", ["sqlite"], indirect=True)


def test_undecorated_page_sends_the_same_sql(shop: Shop, make_app: Any, tmp_path: Path) -> None:
    def page() -> str:
        with db.session.begin_nested():
            db.session.add(Order(name="tea"))
        db.session.rollback()
        db.session.execute(text("DELETE FROM orders WHERE name = 'tea'"))
        db.session.commit()
        raise Refused("the application's handler must get this")

    def trace(app: Flask) -> list[str]:
        """Record at the driver, because raftcoord's own statements bypass SQLAlchemy."""
        app.post("/page")(page)
        app.register_error_handler(Exception, lambda error: type(error).__name__)
        if "raftcoord" in app.extensions:
            assert post(app, "/buy").status_code == 201
        with app.app_context():
            engine = db.engine
        engine.dispose()
        with (tmp_path / "trace").open("w") as file:

            @event.listens_for(engine, "connect")
            def begin(connection: Any, _: object) -> None:
                if engine.name == "sqlite":
                    connection.set_trace_callback(lambda sql: print(f"\tF\t{sql!r}", file=file))
                else:
                    connection.pgconn.trace(file.fileno())
                    event.listen(engine, "close", lambda *_: connection.pgconn.untrace())

            assert post(app, "/page").text == "Refused"
            engine.dispose()
        sent = [line.partition("\tF\t")[2] for line in Path(file.name).read_text().splitlines() if "\tF\t" in line]
        # SQLite reports a statement again for each trigger, and the purchase has installed raftcoord's.
        return [sql for sql, _ in groupby(sent)] if engine.name == "sqlite" else sent

    plain = trace(make_app(shop.engine_url, is_plain=True))
    assert "COMMIT" in str(plain)
    assert trace(make_app(shop.engine_url)) == plain


@pytest.mark.usefixtures("make_app")
def test_outage_affects_only_decorated_views() -> None:
    app, threads = Flask(__name__), set(threading.enumerate())
    url = f"postgresql+psycopg://shop@127.0.0.1:{CLOSED_PORT}/shop"
    app.config.update(SQLALCHEMY_DATABASE_URI=url, RAFTCOORD_URL="none", TESTING=True)
    db.init_app(app)
    raft.init_app(app)
    app.post("/plain")(lambda: "")
    app.post("/key")(raft.atomic(key="Idempotency-Key", scope=None)(schedule))
    assert (post(app, "/plain").status_code, set(threading.enumerate()) - threads) == (200, set())
    assert post(app, "/key").status_code == 503


@pytest.mark.parametrize("worker", ["embedded", "command", "settle"])
def test_job_runs_in_its_own_application(make_app: Any, tmp_path: Path, worker: str) -> None:
    one, two = (Shop(f"sqlite:///{tmp_path / name}.db") for name in ("one", "two"))
    places = {"a": (one.url, "shop"), "b": (two.url, "shop"), "c": (one.url, "office")}
    apps = [make_app(*place, LABEL=label, RAFTCOORD_WORKER=worker == "embedded") for label, place in places.items()]
    for each in apps:
        assert post(each, "/schedule").status_code == 200
    for each in apps[:2]:
        if worker == "command":
            result = each.test_cli_runner().invoke(args="raftcoord worker --once")
            assert result.exit_code == 0, result.output
        elif worker == "settle":
            with each.app_context():
                raft.settle()
    until(lambda: (one.orders, two.orders) == (["a", "c"], ["b"]))


@on_sqlite
def test_job_of_the_pasted_setup_runs(shop: Shop, make_app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTCOORD_RESOURCES")
    job_context("flask", lambda: "former_name", nullcontext)
    with Client.from_env(resources={"orders": shop.url}, home="orders") as client, client.transaction() as tx:
        tx.enlist(shop.connect(), "orders")
        tx.after_commit(record)
    make_app(shop.url, LABEL="ran", TESTING=False).test_client().get("/")
    until(lambda: shop.orders == ["ran"])


@on_sqlite
def test_task_of_a_factory_gets_earlier_job_contexts(shop: Shop, make_app: Any) -> None:
    job_context("tenant", lambda: "acme", lambda name: nullcontext(g.setdefault("tenant", name)))

    def create() -> tuple[Flask, Any]:
        app = make_app(shop.url)

        @raftcoord.task(name="note_tenant")
        def note_tenant(key: str) -> None:
            db.session.add(Order(name=f"{app.testing} {g.tenant}"))
            db.session.commit()

        return app, note_tenant

    for _ in range(2):
        app, task = create()
        with app.app_context():
            raft.after_commit(task)
            db.session.commit()
            raft.settle()
    assert shop.orders == ["True acme"] * 2


def test_command_lists_jobs_and_starts_no_worker(shop: Shop, make_app: Any) -> None:
    app = make_app(shop.engine_url, TESTING=False)
    threads, variables = set(threading.enumerate()), dict(os.environ)
    app.cli.command("schedule")(schedule)
    assert app.test_cli_runner().invoke(args="schedule").exit_code == 0
    assert "raftcoord worker" not in {each.name for each in set(threading.enumerate()) - threads}
    assert "flask.record" in app.test_cli_runner().invoke(args="raftcoord job ls --all").output
    assert (dict(os.environ), shop.orders) == (variables, [])
    with pytest.raises(ConfigError, match="TESTING"), testing.cluster(app):
        pass


@on_sqlite
def test_serving_process_runs_the_resolver_that_a_joined_view_needs(shop: Shop, make_app: Any) -> None:
    with raftcoord.testing._run_cluster({}, has_nodes=True) as cluster:
        url = f"raftcoord://{cluster.addresses[0]}"
        app = make_app(shop.url, RAFTCOORD_URL=url, RAFTCOORD_BINDS={None: "stock"}, RAFTCOORD_WORKER=True, LABEL="ran")
        app.post("/join", endpoint="join")(raft.atomic(join=True)(schedule))
        cluster.client().run(lambda tx: tx.http("stock", app.test_client().post, "/join"), timeout=60)
        until(lambda: shop.orders == ["ran"])
        with app.app_context():
            raft.close()


@pytest.mark.real_start
@pytest.mark.slow("it starts gunicorn")
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_preloading_master_runs_no_jobs(shop: Shop, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = ["--preload", "-b", f"fd://{listener.fileno()}", f"tests.flask.site:preload({shop.engine_url!r})"]
        with subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *arguments],
            env={
                **program_environment(),
                "RAFTCOORD_RESOURCES": "",
                "HOME": str(tmp_path),
                "XDG_RUNTIME_DIR": str(tmp_path),
            },
            cwd=tmp_path,
            pass_fds=[listener.fileno()],
        ) as master:
            try:
                with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as browser:
                    browser.request("POST", "/schedule")
                    pid = browser.getresponse().read().decode()
                until(lambda: len(shop.orders) == 2)
            finally:
                master.terminate()
    assert (shop.orders, master.returncode) == ([pid] * 2, 0)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"RAFTCOORD_WORKERS": False}, "unknown setting"),
        ({"RAFTCOORD_COMMIT_AFTER_UNDO": False}, "unknown setting"),
        ({"RAFTCOORD_WORKER": "false"}, "must be a bool"),
        ({"RAFTCOORD_URL": "nome"}, "raftcoord://"),
        ({"RAFTCOORD_OPTIONS": {"key_tl": 1}}, "key_ttl"),
        ({"RAFTCOORD_OPTIONS": {"worker_threads": 0}}, "worker_threads"),
        ({"RAFTCOORD_BINDS": {"other": "orders"}}, "default bind"),
        ({"SQLALCHEMY_BINDS": {"replica": "sqlite://"}}, "RAFTCOORD_BINDS"),
    ],
)
def test_invalid_setting_is_refused(make_app: Any, config: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_app("sqlite://", **config)


def test_database_in_memory_is_refused_only_where_raftcoord_is_used(make_app: Any) -> None:
    app = make_app("sqlite://")
    assert post(app, "/missing").status_code == 404
    for path in "/buy", "/schedule":
        with pytest.raises(ConfigError, match="file"):
            post(app, path)
