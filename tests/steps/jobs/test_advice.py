"""The customer pays exactly for committed orders after an operator follows the advice for a held job."""

import re
import shlex
from contextlib import suppress

import pytest

import raftcoord
from raftcoord import Attempt
from raftcoord.steps.home import tables
from tests.steps.provider import Provider, charge, fail_once, find_charge, refund, throw
from tests.steps.shop import SQLITE, Cli, Crash, Shop, buy
from tests.support.pages import section

pytestmark = SQLITE

DAY_S = 86_400


def held(shop: Shop) -> tuple[str, str]:
    """Return the id of the only held step, and its advice."""
    (job,) = (each for each in shop.steps() if each.state == "held")
    return job.id, str(job.last_error)


def follow(shop: Shop, cli: Cli, command: str) -> None:
    """Run ``command`` as the held step's advice spells it, and then a worker."""
    job_id, advice = held(shop)
    (words,) = re.findall(rf"`raftcoord (job {command}[^`]*)`", advice)
    cli(*words.replace("ID", job_id).split(), "-y", *["--why", "as advised"] * (command == "give-up"))
    shop.run_worker()


def refund_by_hand_if_advised(shop: Shop, provider: Provider) -> None:
    advice = held(shop)[1]
    (key,) = re.findall(r"[Ll]ook for the key (\S+)", advice)
    if "by hand" in advice and key in provider.charges:
        provider.refund("by hand", provider.charges[key][0])


@pytest.mark.parametrize("took_effect", [False, True])
def test_undo_with_expired_key_refunds_once(shop: Shop, provider: Provider, cli: Cli, took_effect: bool) -> None:
    buy(shop, key="committed")
    fail_once(provider.after if took_effect else provider.hooks, "refund", OSError("500"))
    buy(shop, KeyError)
    shop.pass_time(2 * DAY_S)
    provider.refunds = {f"expired {key}": each for key, each in provider.refunds.items()}
    (key,) = re.findall(r"Look for the key (\S+)", held(shop)[1])
    follow(shop, cli, "give-up" if f"expired {key}" in provider.refunds else "retry")
    assert (provider.paid, shop.problems(), len(provider.mails)) == ([500], [], 1)


@pytest.mark.parametrize("is_called_again", [False, True])
def test_call_with_unknown_result_is_refunded(shop: Shop, provider: Provider, cli: Cli, is_called_again: bool) -> None:
    fail_once(provider.after, "charge", Crash())
    buy(shop)
    shop.pass_time(2 * DAY_S)
    if is_called_again:
        job_id = held(shop)[0]
        first = provider.charges["expired"] = provider.charges.pop(job_id)
        cli("job", "retry", job_id, "-y")
        shop.run_worker()
        provider.charges["second"], provider.charges[job_id] = provider.charges[job_id], first
        del provider.charges["expired"]
    assert provider.paid == [500]
    refund_by_hand_if_advised(shop, provider)
    follow(shop, cli, "give-up")
    assert (provider.paid, shop.problems()) == ([], [])


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize("command", ["retry", "give-up"])
def test_lookup_that_ignores_key_keeps_only_committed_charge(
    shop: Shop, provider: Provider, cli: Cli, command: str, has_arrived: bool
) -> None:
    lookups = [lambda *_: f"charge-{len(provider.charges)}" if provider.charges else None]
    debit = raftcoord.step(name=f"advice-{command}-{has_arrived}")(charge.function)
    debit.undo(refund)
    debit.lookup(lambda key, card, cents: lookups[-1](key, card, cents))
    fail_once(provider.after if has_arrived else provider.hooks, "charge", Crash())
    with suppress(Crash):
        shop.client.run(lambda tx: tx.step(debit, "visa", 950), key="failed", operation="order")
    shop.client.run(lambda tx: tx.step(debit, "visa", 950), key="committed", operation="order")
    shop.run_worker()
    if command == "give-up":
        refund_by_hand_if_advised(shop, provider)
    elif "every worker" in held(shop)[1]:  # a retry skips the check, so a worker with the old lookup would refund
        lookups.append(find_charge)
    follow(shop, cli, command)
    assert (provider.paid, f"charge-{len(provider.charges)}" in provider.refunded) == ([950], False)


@pytest.mark.parametrize("lacks_source", [False, True])
def test_giving_up_lost_commit_keeps_charge_and_lets_retry_run(
    shop: Shop, provider: Provider, cli: Cli, lacks_source: bool
) -> None:
    def work(tx: Attempt) -> None:
        shop.spend(tx)
        shop.spend(tx, "stock")
        tx.step(charge, "visa", 5)

    shop.client.run(work, key="lost")
    for name in (tables.CLAIMS, tables.KEYS):
        shop.orders.sql(f"DELETE FROM {shop.store.prefix}{name}")
    if lacks_source:
        shop.store.steps.update("1 = 1", source=None)
    shop.pass_time(3600)
    advice = held(shop)[1]
    follow(shop, cli, "give-up")
    assert (provider.paid, shop.problems()) == ([5], [])
    shop.client.run(work, key="lost")
    assert provider.paid == [5, 5]
    assert "a retry of the request runs it again" in advice


@pytest.mark.parametrize(("command", "paid"), [("give-up", [500]), ("release", [])])
def test_copied_step_is_undone_only_if_released(
    shop: Shop, provider: Provider, cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str, paid: list[int]
) -> None:
    buy(shop, Crash)
    monkeypatch.setenv("RAFTCOORD_COPY", "staging")
    shop.client = shop.new_client()
    shop.run_worker()
    follow(shop, cli, command)
    assert (provider.paid, shop.problems()) == (paid, [])


@pytest.mark.parametrize(("command", "paid"), [("give-up --why committed", [500]), ("retry", [])])
def test_step_that_may_have_committed_is_undone_only_by_retry(
    shop: Shop, provider: Provider, cli: Cli, command: str, paid: list[int]
) -> None:
    buy(shop, Crash)
    shop.store.steps.update("1 = 1", state="held", owner="")  # as a merge of two journal files leaves it
    assert "`raftcoord job retry ID` or give it up" in cli("job", "release", "--all", "-y")
    cli("job", *command.split(), held(shop)[0], "-y")
    assert (shop.run_worker(), provider.paid) == ([], paid)


def test_undo_that_ended_its_process_runs_once_after_release(shop: Shop, provider: Provider, cli: Cli) -> None:
    buy(shop, Crash)
    provider.after["refund"] = lambda: throw(Crash)
    for _ in range(4):
        with suppress(Crash):
            shop.pass_time(600)
    assert "its process ended" in held(shop)[1]
    provider.after.clear()
    follow(shop, cli, "release")
    assert (provider.refunded, shop.problems()) == (["charge-1"], [])


def test_manuals_refund_by_hand_refunds_once(shop: Shop, provider: Provider, cli: Cli) -> None:
    steps = section("Refund by hand")
    hold, show, give_up = re.findall(r"raftcoord (job (?:hold|show|give-up) [^`\n]*)", steps)
    provider.hooks["refund"] = lambda: throw(OSError("500"))
    buy(shop, KeyError, key="failed")
    buy(shop, Crash, key="retried")
    provider.hooks.clear()
    for job_id in list(provider.calls):
        if "skipped" in cli(*hold.replace("ID", job_id).split()) and "skipped" in steps:
            continue
        (charge_id,) = re.findall(r'result: "(.*)"', cli(*show.replace("ID", job_id).split()))
        provider.refund(f"by hand {job_id}", charge_id)
        cli(*shlex.split(give_up.replace("ID", job_id)), "-y")
    buy(shop, key="retried")
    assert (shop.run_worker(), provider.paid, shop.spent) == ([], [500], (1, 0))
