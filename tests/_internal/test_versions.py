"""Untested versions are reported. An old version or a missing private name is refused before any effect."""

import platform
import re
import runpy
import tomllib
from contextlib import closing
from importlib import import_module
from pathlib import Path
from urllib.parse import quote_plus

import pymysql
import pytest
import sqlalchemy
from fastapi import APIRouter, Request
from pymongo.client_session import ClientSession

from raftcoord._internal import versions
from raftcoord.admin.doctor.runner import run_checks
from raftcoord.databases import drivers
from raftcoord.errors import ConfigError
from raftcoord.fastapi.internals import check_names, check_request
from raftcoord.integrations.sqlalchemy import branches, internals
from raftcoord.participants.mongodb.connection import MongoConnection
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.types import Branch
from tests.support.paths import ROOT


@pytest.mark.parametrize("name", ["Django", "fastapi", "SQLAlchemy", "pymongo"])
def test_extras_start_at_oldest_tested_version_and_have_no_cap(name: str) -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras["mongodb" if name == "pymongo" else name.lower()][0].endswith(f">={versions.TESTED[name][0]}")


@pytest.mark.parametrize(("name", "minimum"), versions.MINIMUM.items())
def test_minimum_equals_that_of_the_extras(name: str, minimum: str) -> None:
    assert set(re.findall(rf'"{name}(?:\[\w+\])?>=([\d.]+)"', (ROOT / "pyproject.toml").read_text())) == {minimum}


def test_manual_has_the_minimum_versions() -> None:
    rows = re.findall(r"^\| ([\w-]+) ([\d.]+) \|", (ROOT / "docs/reference/configuration.md").read_text(), re.MULTILINE)
    wanted = {name.lower(): minimum for name, minimum in versions.MINIMUM.items() if name != "asyncmy"}
    assert {name.lower(): minimum for name, minimum in rows} == wanted


IMPORTED_BY = {"SQLAlchemy": "integrations.sqlalchemy.internals", "pymongo": "participants.mongodb"}


def import_with_version(name: str, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(import_module(f"raftcoord.{IMPORTED_BY[name]}").__file__)
    monkeypatch.setattr(f"{name.lower()}.__version__", version)
    runpy.run_path(path)


@pytest.mark.parametrize(
    ("name", "version"), [("SQLAlchemy", "2.0.58"), ("SQLAlchemy", "2.0.6"), ("pymongo", "4.20.1.dev0")]
)
def test_import_refuses_old_version(name: str, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    minimum = versions.MINIMUM[name]
    with pytest.raises(ConfigError, match=f"^{name} {version} is .* {minimum} or later.* install '{name}>={minimum}'`"):
        import_with_version(name, version, monkeypatch)


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("SQLAlchemy", "2.0.59"),
        ("SQLAlchemy", "2.0.100+vendor"),
        ("SQLAlchemy", "2.2.0b1"),
        ("pymongo", "4.21.0.dev0"),
        ("pymongo", "5.0rc1"),
    ],
)
def test_import_accepts_later_version(name: str, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import_with_version(name, version, monkeypatch)


def test_installed_versions_are_in_range() -> None:
    """If only this test fails with the newest versions, widen the range."""
    assert not versions.find_untested()


@pytest.mark.parametrize(("version", "count"), [("5.1.13", 1), ("5.2.20", 0), ("5.10.1", 0), ("6.2a1", 1), ("10.0", 1)])
def test_doctor_reports_untested_version(
    version: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (installed := tmp_path / f"Django-{version}.dist-info").mkdir()
    (installed / "METADATA").write_text(f"Name: Django\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert sum(f"Django {version} is" in row.what for row in run_checks(write_local_config(tmp_path, 1)).rows) == count


@pytest.mark.parametrize(("version", "count"), [("3.15.0", 1), ("3.15.1", 0), ("3.15.9+", 0), ("3.16.0a1", 1)])
def test_newer_python_is_untested(version: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "python_version", lambda: version)
    assert len(versions.find_untested("Python")) == count


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("django.private", "django.db.backends.base.base.BaseDatabaseWrapper._savepoint_rollback"),
        ("django.testing", "unittest.TestCase._callSetUp"),
        ("integrations.sqlalchemy.internals", "sqlalchemy.orm.SessionTransaction._prepare_impl"),
    ],
)
def test_import_fails_without_private_name(module: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(import_module(f"raftcoord.{module}").__file__)
    monkeypatch.delattr(name)
    with pytest.raises(ConfigError, match=rf"{name.rpartition('.')[2]}, which \w+ \d.* install \w+>="):
        runpy.run_path(path)


def test_fastapi_is_refused_if_included_dependencies_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APIRouter, "include_router", lambda outer, inner, **_: outer.routes.extend(inner.routes))
    with pytest.raises(ConfigError, match="effective_route_context"):
        check_names()


def test_fastapi_request_without_exit_stack_is_refused() -> None:
    with pytest.raises(ConfigError, match="fastapi_middleware_astack"):
        check_request(Request({"type": "http"}))


def test_sqlalchemy_connection_without_private_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(internals, "_checked_dialects", set())
    monkeypatch.delattr(sqlalchemy.Connection, "_handle_dbapi_exception")
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection, pytest.raises(ConfigError, match="_handle_dbapi_exception"):
        branches.session(connection, Branch("orders"))


@pytest.mark.parametrize("name", ["autocommit_mode", "_result"])
def test_driver_without_private_name_is_refused_each_time(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drivers, "_checked_types", set())
    delattr(connection := pymysql.connect(defer_connect=True), name)
    for _ in range(2):
        with pytest.raises(ConfigError, match=name):
            drivers.session(connection, Branch("orders"))


def test_pymongo_is_refused_if_session_state_is_not_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    states: dict[object, object] = {}
    elsewhere = property(lambda session: states[session], states.__setitem__)
    monkeypatch.setattr(ClientSession, "_transaction", elsewhere, raising=False)
    url = f"mongodb://{quote_plus(str(tmp_path / 'unused.sock'))}/shop"
    with closing(MongoConnection(url, None)) as connection, pytest.raises(ConfigError, match="can be copied"):
        connection._check_lending()


def test_zope_transaction_without_private_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(import_module("raftcoord.integrations.zope").__file__)
    monkeypatch.setattr("transaction.Transaction.__init__", lambda self: setattr(self, "_resources", []))
    with pytest.raises(ConfigError, match="_voted"):
        runpy.run_path(path)


def test_sqlalchemy_is_refused_if_statements_hide_their_entity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy.orm.Bundle.__clause_element__", lambda self: sqlalchemy.column("id"))
    with pytest.raises(ConfigError, match="plugin_subject"):
        internals.check_names()


def test_refusal_of_asyncmy_names_the_oldest_tested_version() -> None:
    with pytest.raises(ConfigError, match=f"install asyncmy>={versions.MINIMUM['asyncmy']}$"):
        versions.require_names("asyncmy", object(), "_transport")
