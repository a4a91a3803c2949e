"""A lock that a joined service keeps excludes other transactions, but not its own."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

import pytest

from raftcoord import testing
from tests.client.txn.joined.locking_shop import REPAIRED, UNCHANGED, Shop, place_orders, wait_for_resolver
from tests.support.new_process import NewProcess
from tests.support.until import until

pytestmark = pytest.mark.slow("each test starts a program with a cluster")


def test_transaction_acquires_its_kept_lock_again(in_new_process: NewProcess, postgresql: Any) -> None:
    expected = dict.fromkeys([*REPAIRED, *UNCHANGED], "committed")
    assert in_new_process(place_orders, postgresql, postgresql, list(expected)) == expected


def test_impossible_shapes_name_their_remedy_and_repeated_fence_commits(
    in_new_process: NewProcess, postgresql: Any
) -> None:
    possible = ["fence_twice", "transfers_with_tokens", "batch_of_transfers", "background_task_waits"]
    impossible = {"around_both": "NotLocked, inside the function", "opposite_order": "Deadlock, client.locks"}
    expected = dict.fromkeys(possible, "committed") | impossible
    assert in_new_process(place_orders, postgresql, postgresql, list(expected)) == expected


def nest_another_ttl_after_batch(stock: str, points: str) -> list[list[str]]:
    """Return the errors of an inner block with a new name, of the same in a thread, and of one without a new name."""

    def order(*inner: str, in_thread: bool = False) -> list[str]:
        def lock_inner() -> None:
            with client.locks(inner, ttl=60):
                pass

        def view(_: object) -> None:
            for _ in range(35):
                with client.locks(["a", "b"], timeout=60):
                    pass
            with client.locks(["a", "c"], timeout=60), ThreadPoolExecutor(1) as pool:
                if in_thread:
                    pool.submit(copy_context().run, lock_inner).result()
                else:
                    lock_inner()

        shop = Shop(client, urls, "nested")
        shop.order(lambda tx: shop.call(tx, "stock", view))
        return [type(each).__name__ for each in shop.errors[:1]]

    urls = {"stock": stock, "points": points}
    with testing.cluster(urls) as cluster, cluster.client() as client:
        wait_for_resolver(client, urls)
        return [order("b", "d"), order("b", "d", in_thread=True), order("b")]


def test_inner_block_does_not_wait_for_ticket_of_enclosing_block(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(nest_another_ttl_after_batch, postgresql, postgresql) == [[], [], ["LocalProtocolError"]]


def wait_for_borrowed_ticket(stock: str, points: str) -> list[str]:
    """A thread requests one name of a batch's ticket while another block relies on its second name."""

    def lock_with_another_ttl() -> None:
        with client.lock("b", ttl=60, timeout=20):
            pass

    def view(_: object) -> None:
        for _ in range(35):
            with client.locks(["a", "b"], timeout=60):
                pass
        with ThreadPoolExecutor(1) as pool, client.locks(["a", "c"], timeout=60):
            other = pool.submit(copy_context().run, lock_with_another_ttl)
            until(lambda: other.done() or any(list(row.names) == ["b"] for row in client.admin.held_locks().rows))
        other.result()

    urls = {"stock": stock, "points": points}
    with testing.cluster(urls) as cluster, cluster.client() as client:
        wait_for_resolver(client, urls)
        shop = Shop(client, urls, "borrowed")
        shop.order(lambda tx: shop.call(tx, "stock", view))
        return [type(each).__name__ for each in shop.errors[:1]]


def test_end_of_block_frees_all_names_of_its_borrowed_ticket(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(wait_for_borrowed_ticket, postgresql, postgresql) == []
