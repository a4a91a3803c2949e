"""The web form of docs/reference/submit.md charges a valid order once, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import KeyReused, testing, txid_for
from raftcoord.participants.sqlite import SqliteParticipant
from tests.support.pages import program

PAGE = program("consume forms")
order = PAGE["order"]
order_form = PAGE["order_form"]


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[SqliteParticipant]:
    with closing(SqliteParticipant(tmp_path / "bank.db")) as bank:
        bank.open_accounts({"alice": 15})
        yield bank


@pytest.fixture
def cluster(bank: SqliteParticipant) -> Iterator[testing.OneNodeCluster]:
    with testing.cluster() as cluster:
        cluster.serve(bank, "bank")
        yield cluster


def test_form_neither_overdraws_nor_credits(cluster: testing.OneNodeCluster, bank: SqliteParticipant) -> None:
    client = cluster.client()
    assert order(client, order_form())
    assert not order(client, order_form())
    for amount in ("-500", "0"):
        with pytest.raises(ValueError, match="positive"):
            order(client, order_form() | {"amount": amount})
    cluster.settle()
    assert bank.balances() == {"alice": 5}


def test_form_pays_once_after_a_temporary_abort(cluster: testing.OneNodeCluster, bank: SqliteParticipant) -> None:
    client = cluster.client()
    form = order_form() | {"amount": "3"}
    assert not client.resolve(txid_for(f"order {form['key']}", int(form["created_ms"])))
    assert order(client, form)
    assert order(client, form)
    with pytest.raises(KeyReused):
        order(client, form | {"amount": "4"})
    cluster.settle()
    assert bank.balances() == {"alice": 12}
