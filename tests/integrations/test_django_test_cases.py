"""Blocks in Django's TestCase and TransactionTestCase, over two real databases."""

import contextlib
import unittest

import pytest

from raftcoord import Aborted, Client
from tests.databases.banks import Bank
from tests.integrations.site import BRANCHES, Site, atomic_block
from tests.support.ports import CLOSED_PORT

pytest.importorskip("django")


def run_test_case(case: type[unittest.TestCase]) -> None:
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    assert not result.errors + result.failures, "\n".join(text for _, text in result.errors + result.failures)
    assert result.testsRun


def test_testcase_rolls_back_without_cluster(client: Client, site: Site) -> None:
    from django.db import transaction
    from django.test import TestCase

    banks: list[Bank] = [site.ledger, site.orders]

    class Paying(TestCase):
        databases = set(BRANCHES)  # noqa: RUF012 - as Django has it

        def setUp(self) -> None:
            self.nobody = Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"])
            self.addCleanup(self.nobody.close)

        def balance(self) -> int:
            return int(site.account.objects.get(name="alice").amount)

        def test_block_applies_changes(self) -> None:
            with (
                client.lock("alice") as lock,
                self.captureOnCommitCallbacks(execute=True) as hooks,
                atomic_block(self.nobody) as tx,
            ):
                site.pay()
                transaction.on_commit(lambda: None)
                tx.fence("ledger", lock)
                with contextlib.suppress(ZeroDivisionError), tx.savepoint():
                    site.pay()
                    raise ZeroDivisionError
            assert (self.balance(), len(hooks), tx.outcome) == (90, 1, None)
            assert [bank.balance() for bank in banks] == [100, 100]

        def test_failed_block_rolls_back(self) -> None:
            with contextlib.suppress(ZeroDivisionError), atomic_block(self.nobody):
                site.pay()
                raise ZeroDivisionError

            def roll_back() -> None:
                with atomic_block(self.nobody):
                    site.pay()
                    transaction.set_rollback(True, using="orders_db")

            with pytest.raises(Aborted):
                roll_back()
            assert self.balance() == 100

        def test_inner_block_shares_transaction(self) -> None:
            with atomic_block(self.nobody) as tx:
                with atomic_block(self.nobody) as same:
                    site.pay()
                with atomic_block(self.nobody):
                    site.pay()
                    transaction.set_rollback(True, using="orders_db")
            assert (same, self.balance()) == (tx, 90)

    run_test_case(Paying)
    assert site.balances() == (100, 100)


def test_transaction_testcase_commits(client: Client, site: Site) -> None:
    from django.test import TransactionTestCase

    class Paying(TransactionTestCase):
        databases = set(BRANCHES)  # noqa: RUF012 - as Django has it

        def test_block_applies_changes(self) -> None:
            with atomic_block(client) as tx:
                site.pay()
            assert tx.outcome.committed

    run_test_case(Paying)
    assert site.balances() == (90, 110)
