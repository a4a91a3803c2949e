"""Keys, steps and tasks of the previous release survive an upgrade, even while both releases take orders."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.steps.home import tables
from tests.databases.banks import Bank
from tests.databases.conftest import bank, driver
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import ROOT, unpack
from tests.support.until import until

__all__ = ["bank", "driver"]

PROGRAM = Path(__file__).with_name("shop_of_a_release.py")


class Deployment:
    """Processes of shop_of_a_release.py in ``directory``."""

    def __init__(self, config: Config, url: str, directory: Path) -> None:
        self._command = [sys.executable, "-P", str(PROGRAM), str(config.path), url]
        self._directory = directory

    def run(self, source: Path, role: str) -> str:
        env = {**os.environ, "PYTHONPATH": str(source)}
        return subprocess.check_output([*self._command, role], cwd=self._directory, env=env, text=True, timeout=120)

    @contextmanager
    def serving(self, source: Path, role: str) -> Iterator[None]:
        env = {**os.environ, "PYTHONPATH": str(source)}
        with subprocess.Popen([*self._command, role], cwd=self._directory, env=env, stdin=subprocess.PIPE) as process:
            try:
                yield
                process.communicate(timeout=120)
            finally:
                process.kill()
        assert process.returncode == 0

    def booked(self, event: str, role: str = "") -> set[tuple[str, str]]:
        """Keys and values. As at a provider, a repeat with the same key counts once."""
        lines = [line.split(maxsplit=3) for line in (self._directory / "books").read_text().split("\n")[:-1]]
        return {(key, value) for who, what, key, value in lines if what == event and role in ("", who)}

    def payments(self, event: str) -> list[str]:
        return sorted(value for _, value in self.booked(event))

    def wait_for_orders(self, count: int, *roles: str) -> None:
        goals = {role: len(self.booked("response", role)) + count for role in roles}
        until(lambda: all(len(self.booked("response", role)) >= goals[role] for role in roles), "orders", 30 + count)


@pytest.mark.parametrize("count", [8, pytest.param(300, marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    "driver",
    ["psycopg", "pymysql", "sqlite3", pytest.param("pymysql-on-mysql", marks=pytest.mark.nightly)],
    indirect=True,
)
def test_upgrade_under_load_keeps_orders_and_payments_consistent(
    config: Config, driver: object, bank: Bank, tmp_path: Path, count: int
) -> None:
    (tmp_path / "release").mkdir()
    before = unpack(PREVIOUS_RELEASE, tmp_path / "release")
    bank.sql("CREATE TABLE orders (id VARCHAR(40), payment VARCHAR(80))")
    (tmp_path / "link.db").symlink_to("bank.db")  # both releases must choose the same second file for a linked home
    shop = Deployment(config, bank.url.replace("bank.db", "link.db"), tmp_path)

    shop.run(before, "seed")
    assert (len(shop.booked("charge")), shop.payments("refund"), shop.payments("mail")) == (3, [], [])
    with shop.serving(before, "old"):
        shop.wait_for_orders(3, "old")
        with shop.serving(ROOT, "new"):
            shop.wait_for_orders(count, "old", "new")
    until(lambda: shop.run(ROOT, "finish") == "", "no job remains")

    orders = bank.sql("SELECT id, payment FROM orders")
    paid, refunded = sorted(payment for _, payment in orders), shop.payments("refund")
    assert len(dict(orders)) == len(orders), "a key was committed twice"
    assert shop.booked("response") == set(orders)
    assert shop.payments("charge") == sorted(paid + refunded)
    assert shop.payments("mail") == paid
    shared = shop.booked("response", "old") & shop.booked("response", "new")
    print(
        f"{len(paid)} orders and mails, {len(refunded)} refunds, {len(shared)} keys answered by both releases, "
        f"errors: {shop.payments('error')}"
    )


def test_keys_and_jobs_survive_upgrade(config: Config, tmp_path: Path) -> None:
    """The archive has what the role ``seed`` has left, in tables that need the migration."""
    archive = ROOT / "tests" / "stored_data" / "data-of-6362dbdb.tar.gz"
    subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
    url = f"sqlite:///{tmp_path}/orders.db"
    for file, table in ((url, tables.TASKS), (f"{url}.steps", tables.STEPS)):
        with closing(drivers.connect(file)) as session:  # a job that is older than its provider key would be held
            execute(session, f"UPDATE {table} SET at_ms = {wall_ms()}, changed_ms = {wall_ms()}")
    shop = Deployment(config, url, tmp_path)
    killed, paid, refused = charges = shop.payments("charge")
    assert shop.run(ROOT, "finish") == ""
    assert shop.booked("response", "finish") == {("seed-paid", paid)}
    assert [shop.payments(event) for event in ("charge", "refund", "mail")] == [charges, [killed, refused], [paid]]
