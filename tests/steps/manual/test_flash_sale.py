"""The recipes for flash sales, with concurrent buyers and kill -9. flash_sale.py has the checks."""

import itertools
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.django.example import entry
from tests.support.pages import block
from tests.support.paths import ROOT, program_environment

HOLDS = ROOT / "docs" / "examples" / "flash_sale"
PAIRWISE = {
    ("units", "django", "postgresql"),
    ("units", "sqlalchemy", "mysql"),
    ("holds", "django", "mysql"),
    ("holds", "sqlalchemy", "postgresql"),
}
CASES = [
    pytest.param(*case, marks=() if case in PAIRWISE else pytest.mark.nightly)
    for case in itertools.product(("units", "holds"), ("django", "sqlalchemy"), ("postgresql", "mysql"))
]
VIEW = """
from django.http import JsonResponse
from django.views.decorators.http import require_POST

from payments import charge
from raftcoord.django import Refused, atomic, tx
from shop.models import Order, take_unit

@require_POST
@atomic(key="Idempotency-Key", timeout=30)
def buy(request, item):
    if not take_unit(item):
        raise Refused("sold out")
    charge_id = tx.step(charge, request.POST["card"], 950)
    order = Order.objects.create(item=item, charge=charge_id)
    return JsonResponse({"order": order.id}, status=201)
"""
ORDER = {
    "django": """
class Order(models.Model):
    item = models.IntegerField()
    charge = models.TextField()
""",
    "sqlalchemy": """
from sqlalchemy import Text

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[int]
    charge: Mapped[str] = mapped_column(Text)
""",
}
TWO_UNITS = """
import functools, sys
from tests.steps.manual.flash_sale import DjangoShop, SqlalchemyShop, charge

recipe, framework, url = sys.argv[1:]
shop = DjangoShop() if framework == "django" else SqlalchemyShop(url)
models, item = shop.models, 200
caller = sys.modules.get("shop.views", models)
shop.create([models.Stock(item=item, amount=3)] if recipe == "holds" else [models.Unit(item=item) for _ in range(3)])
orders = [(2, "declined", False), (2, "visa", True), (2, "visa", False), (1, "visa", True), (1, "visa", False)]
for number, (count, card, is_sold) in enumerate(orders):
    caller.take_unit = functools.partial(models.take_unit, count=count)
    assert shop.buy(item, f"several-{number}", card) == is_sold, number
shop.client().close()
"""


@pytest.mark.slow("a process is killed at each point")
@pytest.mark.parametrize(("recipe", "framework", "database"), CASES)
def test_each_unit_is_sold_and_paid_once(
    request: pytest.FixtureRequest, tmp_path: Path, recipe: str, framework: str, database: str
) -> None:
    server = request.getfixturevalue(database)
    url = server.create_database(name := f"sale_{secrets.token_hex(4)}")
    cluster = "none"
    if database == "mysql":
        request.getfixturevalue("client")  # waits for a leader
        cluster = f"raftcoord://{request.getfixturevalue('config').nodes[0].client}"
    databases = {"default": entry(server, name) | {"ATOMIC_REQUESTS": True}}
    alias = (HOLDS / "django_settings.py").read_text() if recipe == "holds" else ""
    is_in_guide = (framework, recipe) == ("django", "units")
    models = block("python django units") if is_in_guide else (HOLDS / f"{framework}_{recipe}.py").read_text()
    engine_url = url.replace(":", "+pymysql:" if database == "mysql" else "+psycopg:", 1)
    (tmp_path / "shop").mkdir()
    for path, code in {
        "payments.py": "from __main__ import charge",
        "databases.py": f"DATABASES = {databases!r}\n{alias}",
        "db.py": f"from sqlalchemy.orm import declarative_base\nBase, URL = declarative_base(), {engine_url!r}",
        "shop/__init__.py": "",
        "shop/models.py": models + ORDER[framework],
        "shop/views.py": VIEW,
    }.items():
        (tmp_path / path).write_text(code)
    environment = program_environment() | {"RAFTCOORD_URL": cluster}
    for program in (["-m", "tests.steps.manual.flash_sale"], ["-c", TWO_UNITS]):
        command = [sys.executable, *program, recipe, framework, url]
        subprocess.run(command, cwd=tmp_path, env=environment, timeout=180, check=True)
