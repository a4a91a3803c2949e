"""Keys and pending jobs are kept when the cluster URL changes to or from "none"."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord import Client, InDoubt
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.steps.home.states import ALL_BRANCHES
from raftcoord_cli.main import main
from tests.client.no_nodes.shop import Shop, charge, provider
from tests.support.until import until


def connect(url: str, monkeypatch: pytest.MonkeyPatch, **options: Any) -> Client:
    monkeypatch.setenv("RAFTCOORD_URL", url)
    return Client.from_env(undo_after=0.01, **options)


def charge_and_stop(tx: Any) -> None:
    tx.step(charge, 100)
    raise KeyboardInterrupt  # this leaves the undo to a worker


@pytest.fixture(scope="module")
def cluster_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A new cluster, because a resolver reports the branches that other tests have left on the shared server."""
    config = write_local_config(tmp_path_factory.mktemp("switching"), nodes=1)
    (cluster := LocalCluster(config, throwaway=True)).start_all()
    yield f"raftcoord://{config.nodes[0].client}"
    cluster.kill("n1")


@pytest.mark.parametrize("grows", [True, False])
def test_keys_and_jobs_are_kept(shop: Shop, cluster_url: str, grows: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    before, after = ("none", cluster_url) if grows else (cluster_url, "none")
    if not grows:  # the database then belongs to the cluster
        monkeypatch.setenv("RAFTCOORD_URL", cluster_url)
        assert CliRunner().invoke(main, ["resource", "init", "shop"]).exit_code == 0
    with connect(before, monkeypatch) as old:
        paid = old.run(shop.order, key="k")
        with pytest.raises(KeyboardInterrupt):
            old.run(charge_and_stop, timeout=3)
        assert (provider.mails, provider.refunds) == ([], [])
        with connect(after, monkeypatch, worker=True) as new:  # both run, as in a rolling deploy
            assert new.run(shop.order, key="k") == paid
            other = {"key": "other", "operation": "order"}
            assert new.run(lambda tx: shop.order(tx, "jam"), **other) == old.run(shop.order, **other)
            until(lambda: len(provider.mails) == 2 and provider.refunds)
    assert (shop.orders, sorted(provider.mails), provider.refunds) == (["jam", "tea"], ["jam", "tea"], ["charge-2"])


def test_start_names_the_command_that_finishes_prepared_branches(
    shop: Shop, cluster_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def lose_response(*args: Any, **options: Any) -> None:
        raise InDoubt(decide(*args, **options).txid, "the response was lost")

    with connect(cluster_url, monkeypatch) as old:
        decide = old.decide
        monkeypatch.setattr(old, "decide", lose_response)
        with pytest.raises(InDoubt) as raised, old.transaction() as tx:
            assert (shop.order(tx), tx.txid)[1] is not None
    with connect("none", monkeypatch, worker=True):
        (warning,) = [each for each in caplog.messages if "prepared transactions" in each]
        assert raised.value.txid.hex() in warning
        found = re.search(r"(RAFTCOORD_URL=.*?) raftcoord (.*?)\. ", warning)
        assert found is not None
        variables = found[1].replace("raftcoord://HOST", cluster_url).replace("NAME=URL", f"shop={shop.url}")
        env = dict(each.split("=", 1) for each in variables.split())
        until(lambda: CliRunner().invoke(main, shlex.split(found[2]), env=env).exit_code == 0 and shop.orders)
        until(lambda: provider.mails)
    assert (shop.orders, provider.refunds, provider.mails) == (["tea"], [], ["tea"])


def test_pending_task_of_joined_transaction_runs(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    with connect("none", monkeypatch) as old:
        old.run(shop.order)
    shop.query(f"UPDATE {'' if 'sqlite' in shop.url else 'raftcoord.'}rc_tasks SET branches = '{ALL_BRANCHES}'")
    with connect("none", monkeypatch, worker=True):
        assert until(lambda: provider.mails) == ["tea"]
