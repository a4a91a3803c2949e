"""The tutorial's crash test passes for its shop, and fails for typical mistakes."""

import re
import secrets
from pathlib import Path

import pytest

from tests.databases.connections import nightly
from tests.django.example import Example, entry

pytestmark = pytest.mark.slow("it runs the tests of a Django project")

TASK = "tx.after_commit(confirm, order.id)"
MISTAKES = {
    "charge-without-key": ("cents, idempotency_key=key", "cents"),
    "refund-without-key": ("charge_id, idempotency_key=key", "charge_id"),
    "task-without-key": ("order, idempotency_key=key", "order"),
    "mail-in-block": (TASK, "provider.mail(0, request.headers['Idempotency-Key'])"),
    "mail-in-on-commit": (TASK, "from django.db.transaction import on_commit; on_commit(lambda: provider.mail(0))"),
    "charge-outside-step": ("tx.step(charge, card, 950)", "provider.charge(card, 950)"),
    "view-without-key": ('@atomic(key="Idempotency-Key")', "@atomic"),
    "key-from-card-and-amount": ("cents, idempotency_key=key", "cents, idempotency_key=f'{card}-{cents}'"),
    "amount-computed-in-step": ("card, cents, idem", "card, 900 + Item.objects.using('stock').get().amount, idem"),
    "lookup-in-own-orders": (
        "@charge.undo",
        "@charge.lookup\ndef find(key, card, cents):\n"
        "    return Order.objects.values_list('charge', flat=True).first()\n@charge.undo",
    ),
    "task-appends-a-record": ("provider.mail(order, idempotency_key=key)", "provider.mails.append(order)"),
    "mail-in-post-save": (
        "@atomic(",
        "from django.db.models.signals import post_save\n"
        "post_save.connect(lambda **_: provider.mail(0), sender=Order, weak=False)\n"
        "@task(name='nothing')\ndef confirm(key, order): pass\n@atomic(",
    ),
    "every-error-is-a-refusal": (
        "    charge_id = provider.charge(card, cents, idempotency_key=key)",
        "    try: charge_id = provider.charge(card, cents, idempotency_key=key)\n"
        "    except Exception: charge_id = None",
    ),
    "undo-swallows-errors": (
        "    provider.refund(charge_id, idempotency_key=key)",
        "    try: provider.refund(charge_id, idempotency_key=key)\n    except Exception: pass",
    ),
    "unenlisted-database": ("", ""),
    "clean-up-in-finally": (
        "@atomic(",
        """
def with_deposit(view):
    def wrapped(request):
        deposit = provider.charge("visa", 100)
        try:
            return view(request)
        finally:
            provider.refund(deposit)
    return wrapped

@with_deposit
@atomic(""",
    ),
}
ASYNC_VIEW = """
@atomic(key="Idempotency-Key")
async def buy(request):
    await Item.objects.using("stock").aupdate(amount=F("amount") - 1)
    order = await Order.objects.acreate(item="tea", charge=await tx.astep(charge, "visa", 950))
    await tx.aafter_commit(confirm, order.id)
    return JsonResponse({}, status=201)
"""
ASYNC_TEST = """
class ShopTest(ShopTest):
    async def test_checkout_survives_crashes(self):
        async def buy(key):
            assert (await self.async_client.post("/orders", headers={"Idempotency-Key": key})).status_code == 201

        await self.cluster.crash_test_async(buy, self.check_books, setup=self.reset_shop)
"""


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Example:
    server, made = request.getfixturevalue(getattr(request, "param", "postgresql")), Example(tmp_path)
    databases = {alias: entry(server, f"shop_{secrets.token_hex(4)}") for alias in ("default", "stock")}
    made.append("settings", f"import pymysql\npymysql.install_as_MySQLdb()\nDATABASES = {databases!r}")
    return made


def crash(shop: Example) -> str:
    return shop.run("manage.py", "test", "-k", "survives_crashes")


@pytest.mark.nightly
@pytest.mark.parametrize("shop", ["postgresql", "mariadb", "mysql"], indirect=True)
def test_correct_shop_passes_crash_test(shop: Example) -> None:
    print(output := crash(shop))
    assert "Ran 1 test" in output


@pytest.mark.nightly
def test_async_shop_passes_crash_test(shop: Example) -> None:
    shop.append("views", ASYNC_VIEW)
    shop.append("tests", ASYNC_TEST)
    assert "Ran 1 test" in crash(shop)


@pytest.mark.parametrize("mistake", [name if name == "task-without-key" else nightly(name)[0] for name in MISTAKES])
def test_crash_test_detects_mistake(shop: Example, mistake: str) -> None:
    views = shop.path / "shop" / "views.py"
    views.write_text(views.read_text().replace(*MISTAKES[mistake]))
    if mistake == "unenlisted-database":
        shop.append("settings", 'RAFTCOORD = {"DATABASES": ["default"]}')
    with pytest.raises(AssertionError) as failure:
        crash(shop)
    end = {
        "refund-without-key": "worker failed: .* already refunded",
        "lookup-in-own-orders": "worker failed: .*lookup",
        "amount-computed-in-step": "worker failed: .* was used for",
    }.get(mistake, "check failed: orders=")
    message = re.search(rf"The program .*\n *Then the {end}.*\n.*only='(.*)'", str(failure.value))
    assert message, failure.value
    print(mistake, message[0])
    assert message[1] != "no fault"
