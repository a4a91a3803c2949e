"""The page for jobs in Django's admin. admin_suite.py has the tests that run inside the project."""

import secrets
from pathlib import Path

import pytest

from tests.django.admin_site import make_project, run_in_browser
from tests.django.example import entry
from tests.support.browser import CHROMIUM

pytestmark = pytest.mark.slow("it runs the tests of a Django project")


@pytest.mark.parametrize(
    "kind", ["sqlite", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("postgresql", "mariadb"))]
)
def test_page_passes_its_suite(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    settings = {}
    if kind != "sqlite":
        settings["DATABASES"] = {"default": entry(request.getfixturevalue(kind), f"shop_{secrets.token_hex(4)}")}
    shop = make_project(tmp_path, **settings)
    if kind == "mariadb":  # it needs a node
        shop.append("settings", "import pymysql\npymysql.install_as_MySQLdb()\ndel RAFTCOORD['URL']")
    shop.run("manage.py", "test", "admin_suite.Page")


@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the admin's page needs Chromium")
def test_staff_retries_in_a_browser(tmp_path: Path) -> None:
    assert run_in_browser(tmp_path).startswith(b"\x89PNG")
