"""Alembic's autogenerate keeps all of raftcoord's tables, and treats the application's tables as it did before."""

import ast
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, NullPool, create_engine

from raftcoord.config import Config
from raftcoord.integrations.alembic import include_name
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.conftest import other
from tests.judges.operations.test_removal import use_every_feature
from tests.steps.conftest import provider
from tests.support.pages import block
from tests.support.paths import ROOT, program_environment

__all__ = ["other", "provider"]

pytestmark = [
    pytest.mark.usefixtures("provider"),
    # Alembic ignores the indexes that raftcoord adds to the application's tables in SQLite.
    pytest.mark.filterwarnings("ignore:.*expression-based index"),
]

SIMILAR_TABLES = {"marks", "raftcoord_notes", "rc_cars", "rc_outbox_archive"}
DRIVERS = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql", "sqlite": "sqlite"}
ENV = """
import sqlalchemy
from alembic import context

with sqlalchemy.create_engine({url!r}).connect() as connection:
    context.configure(
        connection,
        target_metadata=sqlalchemy.MetaData(),
        include_schemas={has_schemas},
        include_name=lambda name, type_, parent_names: name != "accounts",
    )
    with context.begin_transaction():
        context.run_migrations()
"""


@pytest.fixture(params=DRIVERS)
def bank(request: pytest.FixtureRequest, config: Config, other: SqliteBank, tmp_path: Path) -> Iterator[Bank]:
    """A database with all of raftcoord's tables, and some of the application's that have similar names."""
    made: Bank
    if request.param == "sqlite":
        made = SqliteBank(tmp_path / "shop.db", marks=False)
    else:
        kind = PostgreSqlBank if request.param == "postgresql" else MariaDbBank
        made = kind(request.getfixturevalue(request.param), marks=False)
    with closing(made):
        for table in SIMILAR_TABLES:
            made.sql(f"CREATE TABLE {table} (number INTEGER)")
        made.sql("CREATE INDEX by_number ON rc_cars (number)")
        use_every_feature(config, made, other)
        yield made


def make_url(bank: Bank) -> str:
    return f"{DRIVERS[bank.kind]}:{bank.url.partition(':')[2]}"


def list_dropped(bank: Bank, **options: Any) -> set[str]:
    """Return the tables that a project without models would drop, if raftcoord's plugin were off."""
    options["autogenerate_plugins"] = ["alembic.autogenerate.*", "~alembic.autogenerate.raftcoord"]
    options["include_schemas"] = bank.kind == "postgresql"
    with create_engine(make_url(bank), poolclass=NullPool).connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection, opts=options), MetaData())
    return {subject.name for kind, subject in changes if kind == "remove_table"}


def test_filter_excludes_only_raftcoords_tables(bank: Bank) -> None:
    assert {"rc_keys", "rc_outbox", "raftcoord_branches"} < list_dropped(bank)
    assert list_dropped(bank, include_name=include_name) == {"accounts", *SIMILAR_TABLES}

    def own_filter(name: str | None, type_: str, parent_names: Any) -> bool:
        return name != "accounts" and include_name(name, type_, parent_names)

    assert list_dropped(bank, include_name=own_filter) == SIMILAR_TABLES


def register_plugin(directory: Path) -> None:
    """Publish pyproject.toml's entry point for programs that run in ``directory``, as an installation does."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    ((name, target),) = project["entry-points"]["alembic.plugins"].items()
    metadata = directory / f"raftcoord-{project['version']}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: raftcoord\nVersion: {project['version']}\n")
    (metadata / "entry_points.txt").write_text(f"[alembic.plugins]\n{name} = {target}\n")


def run_python(directory: Path, *arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], cwd=directory, env=program_environment(), check=True, timeout=60)


def list_changed(migration: Path, function: str) -> list[str]:
    """Return the name of the table or index in each operation of the migration's ``function``."""
    (found,) = (each for each in ast.parse(migration.read_text()).body if getattr(each, "name", "") == function)
    calls = [each.value for each in found.body if isinstance(each, ast.Expr) and isinstance(each.value, ast.Call)]
    names = [call.args[0].args[0] if isinstance(call.args[0], ast.Call) else call.args[0] for call in calls]
    return sorted(map(ast.literal_eval, names))


@pytest.mark.slow("it runs Alembic's command")
def test_plugin_needs_no_setup_and_respects_the_projects_filter(bank: Bank, tmp_path: Path) -> None:
    register_plugin(tmp_path)
    run_python(tmp_path, "-m", "alembic", "init", "migrations")
    env = ENV.format(url=make_url(bank), has_schemas=bank.kind == "postgresql")
    (tmp_path / "migrations" / "env.py").write_text(env)
    run_python(tmp_path, "-m", "alembic", "revision", "--autogenerate")
    (migration,) = (tmp_path / "migrations" / "versions").glob("*.py")
    expected = sorted({"by_number", *SIMILAR_TABLES})
    assert list_changed(migration, "upgrade") == list_changed(migration, "downgrade") == expected


def test_manuals_filter_can_be_imported_before_alembic(tmp_path: Path) -> None:
    register_plugin(tmp_path)
    first_line = block("python alembic").splitlines()[0]
    run_python(tmp_path, "-c", f"{first_line}\nimport alembic.autogenerate")
