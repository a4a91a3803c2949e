"""Follows the guides whose programs are Django projects."""

import shutil
from textwrap import indent
from urllib.parse import urlsplit

from raftcoord.processes.ports import find_free_ports
from tests.judges.releases.manual.project import PYTEST, Project, replaced
from tests.judges.releases.manual.steps import count_stripe_refunds, save_payments, start_mock_stripe
from tests.judges.releases.manual.web import save_flask_app
from tests.support.until import until

_SETTINGS = """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
_SETUP = """
import django
from django.core.management import call_command

django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)
from django.test import Client
"""


def _write_settings(project: Project, app: str, url: str, more: str) -> None:
    """Write the settings of a project with one app and one PostgreSQL database, and select them."""
    parts = urlsplit(url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:], "USER": parts.username}
    database |= {"HOST": parts.hostname, "PORT": str(parts.port)}
    own = f"INSTALLED_APPS = ['raftcoord.django', {app!r}]\nDATABASES = {{'default': {database}}}\n"
    project.write({f"{app}/__init__.py": "", f"{app}/settings.py": _SETTINGS + own + more})
    project.environment["DJANGO_SETTINGS_MODULE"] = f"{app}.settings"


def _route(**views: str) -> str:
    """Return a module that routes each path to the view with this dotted name."""
    imports = "".join(f"import {view.rpartition('.')[0]}\n" for view in views.values())
    routes = ", ".join(f"path({route!r}, {view})" for route, view in views.items())
    return f"from django.urls import path\n{imports}urlpatterns = [{routes}]\n"


def follow_example_shop(project: Project) -> None:
    shutil.copytree(project.manual.examples / "django_shop", project.path, dirs_exist_ok=True)
    assert project.block("python shop/views.py") in project.example("django_shop/shop/views.py")
    project.write({"shop/tests.py": project.block("python shop/tests.py")})
    assert "Ran 2 tests" in project.run("python manage.py test 2>&1")


_ORDER = """
from django.db import models

class Order(models.Model):
    item, charge = models.TextField(), models.TextField()
"""
_DJANGO_SETTINGS = """
INSTALLED_APPS += ["raftcoord.django", "shop"]
DATABASES["default"]["TEST"] = {"NAME": "test.db"}
"""
_DJANGO_TESTS = """
import re
from django.contrib.auth.models import User
from payments import provider
from raftcoord.django.testing import TransactionTestCase
from shop.models import Order

class Guide(TransactionTestCase):
    def setUp(self):
        provider.reset()
        self.client.force_login(User.objects.create())

    def check_one_order(self):
        self.cluster.settle()
        assert (len(provider.charges), provider.refunds, provider.mails) == (1, [], [Order.objects.get().id])

    def test_checkout(self):
        forms = [{"item": "tea", "card": card} for card in ("declined", "visa", "visa")]
        sent = [self.client.post("/buy", form, headers={"Idempotency-Key": "1"}) for form in forms]
        self.assertEqual([each.status_code for each in sent], [402, 201, 201])
        self.check_one_order()

    def test_form(self):
        hidden = dict(re.findall(r'name="(.+?)" value="(.+?)"', self.client.get("/form").content.decode()))
        sent = [self.client.post("/form", hidden | {"card": card}) for card in ("declined", "visa", "visa", "other")]
        self.assertEqual([each.status_code for each in sent], [200, 302, 302, 422])
        self.check_one_order()
"""


def follow_django(project: Project) -> None:
    save_payments(project)
    project.run("python -m django startproject mysite .")
    settings = (project.path / "mysite/settings.py").read_text()
    project.write(
        {
            "mysite/settings.py": settings + _DJANGO_SETTINGS + project.block("python django setting"),
            "mysite/urls.py": _route(buy="shop.views.buy", form="shop.views.checkout"),
            "shop/__init__.py": "",
            "shop/models.py": _ORDER,
            "shop/views.py": project.block("python django_checkout") + project.block("python forms"),
            "shop/templates/checkout.html": project.block("html django form"),
            "shop/templates/error.html": "",
            "shop/tests.py": _DJANGO_TESTS,
        }
    )
    assert "Ran 2 tests" in project.run("python manage.py test shop 2>&1")


_ITEM = """
from django.db import models

class Item(models.Model):
    name, amount = models.TextField(), models.IntegerField()
"""
_PLACE_ORDERS = """
for key in "112":
    response = Client().post("/checkout", {"item": "tea"}, headers={"Idempotency-Key": key * 32})
    print(response.status_code, response.json().get("left"))
"""
_SERVICE_TEST = """
from raftcoord.django.testing import TransactionTestCase
from stock.models import Item

class Guide(TransactionTestCase):
    def test_take(self):
        Item.objects.create(name="tea", amount=5)
BLOCK
        self.cluster.settle()
        self.assertEqual(Item.objects.get().amount, 4)
"""
_CALLER_TEST = """
from django.test import TestCase

class Guide(TestCase):
    def test_checkout(self):
BLOCK
        self.assertEqual((response.status_code, response.json()["left"]), (201, {}))
"""


def follow_services(project: Project) -> None:
    def insert(program: str, text: str, depth: int) -> str:
        return program.replace("BLOCK", indent(project.block(text), "    " * depth))

    stock, orders = (project.create_database("postgresql", name=name) for name in ("stock", "orders"))
    project.start_cluster(stock=stock, orders=orders)
    (port,) = find_free_ports(1)
    setting = project.block("RAFTCOORD = ")
    _write_settings(project, "stock", stock, setting + "ROOT_URLCONF = 'stock.urls'")
    project.save("stock/views.py")
    project.write(
        {
            "stock/models.py": _ITEM,
            "stock/urls.py": _route(take="stock.views.take"),
            "stock/tests.py": insert(_SERVICE_TEST, "self.cluster.client()", 2),
        }
    )
    assert "Ran 1 test" in project.run("python -m django test stock 2>&1")
    project.run_python(_SETUP + "from stock.models import Item\nItem.objects.create(name='tea', amount=1)")
    project.start(f"python -m django runserver --noreload 127.0.0.1:{port}", ready="Quit the server")

    _write_settings(project, "orders", orders, replaced(setting, {'"stock"}': '"orders"}'}))
    checkout = replaced(project.block("# orders/views.py"), {":8001/": f":{port}/"})
    project.write(
        {
            "orders/models.py": _ORDER,
            "orders/views.py": checkout,
            "orders/tests.py": insert(_CALLER_TEST, "mock.patch", 2),
            "urls.py": _route(checkout="orders.views.checkout"),
        }
    )
    assert "Ran 1 test" in project.run("python -m django test orders 2>&1")
    assert project.run_python(_SETUP + _PLACE_ORDERS) == "201 {'tea': 0}\n201 {'tea': 0}\n409 None\n"
    assert project.query(orders, "SELECT item FROM orders_order ORDER BY id") == [("tea",)]
    assert project.query(stock, "SELECT amount FROM stock_item") == [(0,)]


_SELL = """
import time
from payments import provider

assert buy("1", "declined") == 402
deadline = time.monotonic() + 60
while buy("2", "visa") != 201:  # a worker releases the first buyer's hold
    assert time.monotonic() < deadline
    time.sleep(0.05)
print(buy("2", "visa"), buy("3", "visa"), len(provider.charges), len(provider.refunds))
"""
_SALE_VIEW = """
from django.http import JsonResponse
from payments import charge
from raftcoord.django import Refused, atomic, tx
from shop.models import Order, take_unit

@atomic(key="Idempotency-Key", timeout=30)
def buy(request, item):
    if not take_unit(item):
        raise Refused("sold out")
    order = Order.objects.create(item=item, charge=tx.step(charge, request.POST["card"], 950))
    return JsonResponse({"order": order.id}, status=201)
"""
_DJANGO_SALE = """
from shop import models

if hasattr(models, "Unit"):
    models.Unit.objects.create(item=1)
else:
    models.Stock.objects.create(item=1, amount=1)

def buy(key, card):
    return Client().post("/1", {"card": card}, headers={"Idempotency-Key": key * 32}).status_code
"""
_SQLALCHEMY_SALE = """
import raftcoord, sqlalchemy.orm
from db import URL, Base
from payments import charge
from raftcoord.integrations import sqlalchemy as integration

engine = sqlalchemy.create_engine(URL)
Base.metadata.create_all(engine)
with sqlalchemy.orm.Session(engine) as session, session.begin():
    session.add(Unit(item=1) if "Unit" in globals() else Stock(item=1, amount=1))
client = raftcoord.Client.from_env(resources={"shop": URL}, worker=True)
engine = integration.attach(sqlalchemy.create_engine(URL), "shop")

def buy(key, card):
    def work(session):
        if not take_unit(session, 1):
            raise raftcoord.Refused("sold out")
        session.step(charge, card, 950)
        return 201

    try:
        with integration.Session(engine, client=client, timeout=60) as session:
            return session.run(work, key=key)
    except raftcoord.Refused as refusal:
        return int(refusal.status)
"""


def follow_flash_sale(project: Project) -> None:
    save_payments(project)
    project.environment["RAFTCOORD_URL"] = "none"
    project.write({"shop/views.py": _SALE_VIEW, "urls.py": _route(**{"<int:item>": "shop.views.buy"})})
    recipes = {"units": project.block("python django units"), "holds": project.example("flash_sale/django_holds.py")}
    for recipe, models in recipes.items():
        alias = project.example("flash_sale/django_settings.py") if recipe == "holds" else ""
        _write_settings(project, "shop", project.create_database("postgresql"), alias)
        project.write({"shop/models.py": models + _ORDER})
        assert project.run_python(_SETUP + _DJANGO_SALE + _SELL) == "201 409 1 0\n"

        url = project.create_database("postgresql").replace(":", "+psycopg:", 1)
        project.write(
            {"db.py": f"from sqlalchemy.orm import declarative_base\nBase, URL = declarative_base(), {url!r}"}
        )
        program = project.example(f"flash_sale/sqlalchemy_{recipe}.py") + _SQLALCHEMY_SALE + _SELL
        assert project.run_python(program) == "201 409 1 0\n"


_MERCHANTS = """
from django.db import models

class Merchant(models.Model):
    stripe_key = models.TextField()

class Order(models.Model):
    merchant, payment = models.ForeignKey(Merchant, models.PROTECT), models.TextField()

class Decline(models.Model):
    merchant, reason = models.ForeignKey(Merchant, models.PROTECT), models.TextField()
"""
_PAY_MERCHANT = """
from django.db.models.signals import pre_save
from shop.models import Merchant, Order

def buy(key, method):
    web = Client(raise_request_exception=False)
    return web.post("/1", {"payment_method": method}, headers={"Idempotency-Key": key * 32}).status_code

def fail_after_payment(instance, **_):
    assert not instance.payment

Merchant.objects.create(pk=1, stripe_key="sk_test_1")
print(buy("1", "pm_card_chargeDeclined"), buy("2", "pm_card_visa"), buy("2", "pm_card_visa"))
pre_save.connect(fail_after_payment, Order)
print(buy("3", "pm_card_visa"))
"""
_REFUND_TEST = """
from payments import provider
from wsgi import Order, Refund, db, request_refund

def test_refund_is_paid_and_booked_once(app, raftcoord_flask):
    with app.app_context():
        db.session.add(Order(charge=provider.charge("visa", 950)))
        db.session.commit()
    for _ in range(2):
        with app.app_context():
            request_refund(Order.query.one())
    raftcoord_flask.settle()
    with app.app_context():
        assert (Order.query.one().state, Refund.query.count(), len(provider.refunds)) == ("refunded", 1, 1)
"""


def follow_payments(project: Project) -> None:
    save_flask_app(project, project.block("python flask_refund"))
    project.write({"test_refund.py": _REFUND_TEST})
    assert "1 passed" in project.run(f"{PYTEST} test_refund.py")

    url = project.create_database("postgresql")
    stripe = f"import stripe\nstripe.api_base = {start_mock_stripe(project)!r}\n"
    _write_settings(project, "shop", url, stripe + "RAFTCOORD = {'URL': 'none'}")
    project.save("shop/merchants.py", "shop/views.py")
    project.write({"shop/payments.py": project.example("stripe_shop/merchant_payments.py")})
    project.write({"shop/models.py": _MERCHANTS, "urls.py": _route(**{"<int:merchant_id>": "shop.views.buy"})})
    project.write({"pay.py": _SETUP + _PAY_MERCHANT + "import signal\nsignal.pause()"})
    project.start("python pay.py 2> errors", ready="402 201 201\n500\n")
    until(lambda: count_stripe_refunds(project) == 1, "the payment of the failed order is refunded")
    assert project.query(url, "SELECT payment FROM shop_order") == [("pi_2",)]
    assert project.query(url, "SELECT reason FROM shop_decline") == [("Your card was declined.",)]
