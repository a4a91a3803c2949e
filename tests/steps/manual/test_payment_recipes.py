"""The code of docs/guides/payments.md, in a Django project with PostgreSQL and Stripe's SDK."""

import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.django.example import Example, entry
from tests.steps.functions.stripe_accounts import CLIENT_SECRET, StripeAccounts
from tests.support.pages import block
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = pytest.mark.slow("it runs a Django project")

MODELS = """
from django.db import models

class Merchant(models.Model):
    stripe_key = models.TextField()

class Order(models.Model):
    merchant = models.ForeignKey(Merchant, models.PROTECT)
    payment = models.TextField()

class Decline(models.Model):
    merchant = models.ForeignKey(Merchant, models.PROTECT)
    reason = models.TextField()
"""
URLS = """
from django.urls import path
from shop.views import buy

urlpatterns = [path("<int:merchant_id>", buy)]
"""
DYING_SERVER = """
import os, threading
import django, stripe
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
from django.core.management import call_command
from django.test import RequestFactory
from shop.models import Merchant, Order
from shop.views import buy

call_command("migrate", run_syncdb=True)
stopped, create, save = threading.Semaphore(0), stripe.PaymentIntent.create, Order.save

def stop_if(condition):
    if condition:
        stopped.release()
        threading.Event().wait()

# The first request stops before its result is stored, and the second one afterwards.
stripe.PaymentIntent.create = lambda **form: (create(**form), stop_if(form["api_key"] == "sk_test_1"))[0]
Order.save = lambda order, **options: stop_if(order.payment) or save(order, **options)
for number in (1, 2):
    Merchant.objects.create(pk=number, stripe_key=f"sk_test_{number}")
    headers = {"Idempotency-Key": str(number) * 32}
    request = RequestFactory().post("/", {"payment_method": "pm_card_visa"}, headers=headers)
    threading.Thread(target=buy, args=[request, number], daemon=True).start()
    assert stopped.acquire(timeout=60)
os._exit(0)
"""


@pytest.fixture
def database(postgresql: DatabaseServer) -> str:
    postgresql.create_database(name := f"shop_{secrets.token_hex(4)}")
    return name


@pytest.fixture
def shop(tmp_path: Path, postgresql: DatabaseServer, database: str) -> Example:
    databases = {"default": entry(postgresql, database)}
    shop = Example(tmp_path, DATABASES=databases, RAFTCOORD={"WORKER": False}, STATIC_URL="/static/")
    shop.environment["no_proxy"] = "127.0.0.1"
    shutil.rmtree(shop.path / "shop" / "migrations")
    for name, code in {
        "shop/models.py": MODELS,
        "shop/urls.py": URLS,
        "shop/merchants.py": block("python shop/merchants.py"),
        "shop/payments.py": (ROOT / "docs/examples/stripe_shop/merchant_payments.py").read_text(),
        "shop/views.py": block("python shop/views.py with declines"),
        "pytest.ini": block("ini pytest.ini"),
    }.items():
        (shop.path / name).write_text(code)
    return shop


@pytest.mark.parametrize("tests", ["not crashes", pytest.param("crashes", marks=pytest.mark.nightly)])
def test_recipes_pass_their_suite(shop: Example, tests: str) -> None:
    shutil.copy(Path(__file__).with_name("payments_suite.py"), shop.path / "test_suite.py")
    options = ["-q", "--ds", "shop.settings", "--tb=short", "-W", "error::RuntimeWarning", "-k", tests]
    assert " passed" in shop.run("-m", "pytest", *options, "test_suite.py")


def find_tables(db: psycopg.Connection, text: str) -> list[str]:
    """Return the tables that contain ``text``, either plainly or in hex, as raftcoord stores values."""
    tables = db.execute("SELECT relid::regclass::text FROM pg_stat_user_tables").fetchall()
    rows = {name: str(db.execute(f"SELECT t::text FROM {name} t").fetchall()) for (name,) in tables}
    return [name for name, found in rows.items() if text in found or text.encode().hex() in found]


def test_worker_refunds_with_rotated_keys_that_raftcoord_never_stores(
    shop: Example, postgresql: DatabaseServer, database: str
) -> None:
    with (
        StripeAccounts("sk_test_1", "sk_test_2") as server,
        psycopg.connect(postgresql.url(database), autocommit=True) as db,
    ):
        shop.append("settings", f"import stripe\nstripe.api_base = {server.url!r}")
        try:
            shop.run("-W", "error::RuntimeWarning", "-c", DYING_SERVER)
            assert [each.paid() for each in server.accounts.values()] == [["pi_1"], ["pi_1"]]
            assert find_tables(db, "pm_card_visa") == find_tables(db, "4242") == ["raftcoord.rc_steps"]
            assert (find_tables(db, "sk_test_"), find_tables(db, CLIENT_SECRET)) == (["shop_merchant"], [])

            server.accounts = {f"{key}_new": account for key, account in server.accounts.items()}
            db.execute("UPDATE shop_merchant SET stripe_key = stripe_key || '_new'")
            db.execute("UPDATE raftcoord.rc_steps SET due_ms = at_ms")
            command = [sys.executable, "-W", "error::RuntimeWarning", "manage.py", "raftcoord_worker"]
            with subprocess.Popen(command, cwd=shop.path, env=shop.environment) as worker:
                try:
                    until(lambda: all(each.refunded == ["pi_1"] for each in server.accounts.values()), "both refunds")
                finally:
                    worker.terminate()
            assert (find_tables(db, "sk_test_"), find_tables(db, "pi_1")) == (["shop_merchant"], [])
        finally:
            shop.run("manage.py", "raftcoord", "down")
