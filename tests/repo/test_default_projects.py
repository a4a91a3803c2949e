"""The guides' code and install commands work in a project that has its framework's default settings."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.pages import PAGES, block
from tests.support.paths import ROOT, program_environment

pytestmark = pytest.mark.real_start


SETTINGS = """
INSTALLED_APPS += ["raftcoord.django", "shop"]
RAFTCOORD = {"DATABASES": {"default": "orders"}}
"""
MODELS = """
from django.db import models

class Item(models.Model):
    name, amount = models.TextField(), models.IntegerField()

class Order(models.Model):
    item, charge = models.TextField(), models.TextField()
"""
URLS = """
from django.urls import path
import orders.views, shop.views, stock.views

urlpatterns = [
    path("take", stock.views.take),
    path("checkout", orders.views.checkout),
    path("buy", shop.views.buy),
    path("form", shop.views.checkout),
]
"""
TESTS = """
import re
from django.contrib.auth.models import User
from django.test import Client, TestCase, override_settings
from shop.models import Item, Order

KEY = {"Idempotency-Key": "1"}

class Guides(TestCase):
    def setUp(self):
        self.client = Client(enforce_csrf_checks=True)  # like a real server

    def test_joined_views(self):
        Item.objects.create(name="tea", amount=5)
        sent = self.client.post("/take", {"item": "tea"})
        self.assertEqual((sent.status_code, Item.objects.get().amount), (200, 4))

    def test_callers(self):
        exec(CALL_WITH_MOCK, names := {"self": self})
        self.assertEqual(names["response"].status_code, 201)
        self.assertEqual(self.client.get("/checkout").status_code, 405)
        self.assertEqual(Order.objects.count(), 1)

    @override_settings(RAFTCOORD=GUIDE_SETTING)
    def test_checkout_needs_the_csrf_token(self):
        self.client.force_login(User.objects.create())
        self.client.get("/form")
        token = {"X-CSRFToken": self.client.cookies["csrftoken"].value}
        sent = [self.client.post("/buy", {"item": "tea", "card": "visa"}, headers=KEY | each) for each in ({}, token)]
        self.assertEqual([each.status_code for each in sent], [403, 201])

    @override_settings(RAFTCOORD=GUIDE_SETTING)
    def test_form(self):
        hidden = dict(re.findall(r'name="(.+?)" value="(.+?)"', self.client.get("/form").content.decode()))
        sent = [self.client.post("/form", hidden | {"card": "visa"}) for _ in range(2)]
        self.assertEqual(([each.status_code for each in sent], Order.objects.count()), ([302, 302], 1))
"""


@pytest.mark.slow("it starts Django twice")
def test_django_views_work_in_a_project_made_by_startproject(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        environment = {name: value for name, value in program_environment().items() if name != "DJANGO_SETTINGS_MODULE"}
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stderr

    run("-m", "django", "startproject", "mysite", ".")
    mock = block("python", "import uuid\nfrom unittest import mock\nimport httpx")
    setting = block("python django setting").removeprefix("RAFTCOORD = ").strip()
    files = {
        "mysite/settings.py": (tmp_path / "mysite" / "settings.py").read_text() + SETTINGS,
        "mysite/urls.py": URLS,
        "payments.py": block("python payments.py"),
        "shop/__init__.py": "",
        "shop/models.py": MODELS,
        "shop/views.py": block("python django_checkout") + block("python forms"),
        "shop/templates/checkout.html": f"<form>{block('html django form')}</form>",
        "shop/tests.py": f"CALL_WITH_MOCK = {mock!r}\nGUIDE_SETTING = {setting}\n{TESTS}",
    }
    for app in "orders", "stock":
        files[f"{app}/models.py"] = "from shop.models import Item, Order"
        files[f"{app}/views.py"] = block("python", f"# {app}/views.py")
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert "Ran 4 tests" in run("manage.py", "test", "shop")


def test_install_commands_of_frameworks_add_no_database_driver() -> None:
    """Django, for example, prefers psycopg 3 to psycopg2 as soon as it is installed."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    guides = [page.read_text() for page in PAGES if page.parent.name == "guides"]
    matches = [re.search(r"pip install '\.\[(.*?)\]'", text) for text in guides]
    first_commands = [each[1].split(",") for each in matches if each]
    for framework in "django", "fastapi", "flask":
        installed = [each for names in first_commands if framework in names for name in names for each in extras[name]]
        assert installed, framework
        assert not [each for each in installed if re.search("(?i)psycopg|mysql", each)]
