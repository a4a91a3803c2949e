"""``python -P shop_of_a_release.py CLUSTER_YAML URL ROLE``: a shop that runs on this release and the previous one.

    seed    leaves a key, a pending task, a failed refund and the charge of a killed request
    old     takes orders until its input is closed; the seed's jobs keep failing
    new     the same, but it can run the seed's jobs
    finish  repeats the seed's request, and runs all remaining jobs

It appends the provider's calls and the responses to the file ``books``, as lines of: role, event, key, value.
"""

import os
import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

try:
    from raftcoord.steps.jobs.runner import StepWorker
except ModuleNotFoundError:  # up to 0.14
    from raftcoord.steps.worker import StepWorker

import raftcoord
from raftcoord.databases import drivers


def book(event: str, key: str, value: str) -> None:
    if event in ("refund", "mail") and value.startswith("seed") and sys.argv[3] in ("seed", "old"):
        raise TimeoutError("the provider is down")
    with Path("books").open("a") as books:
        books.write(f"{sys.argv[3]} {event} {key} {value}\n")


@raftcoord.step
def charge(key: str, order: str, cents: int) -> str:
    book("charge", key, f"{order}/{key}")
    if order == "seed-killed" and sys.argv[3] == "seed":
        os._exit(0)
    return f"{order}/{key}"


@charge.undo
def refund(key: str, payment: str) -> None:
    book("refund", key, payment)


@raftcoord.task
def mail(key: str, payment: str) -> None:
    book("mail", key, payment)


def place(order: str, tx: raftcoord.Attempt, connection: object) -> str:
    cursor = tx.enlist(connection, "orders").cursor()
    payment = tx.step(charge, order, cents=950)
    cursor.execute(f"INSERT INTO orders VALUES ('{order}', '{payment}')")
    tx.after_commit(mail, payment)
    if order.endswith(("refused", "3", "7")):
        raise raftcoord.Refused("sold out")
    return payment


def buy(client: raftcoord.Client, order: str) -> None:
    with closing(drivers.connect(sys.argv[2])) as session, suppress(raftcoord.Refused):
        work = partial(place, order, connection=session.connection)
        book("response", order, client.run(work, key=order, fingerprint={"order": order}, timeout=60))


def take_orders(client: raftcoord.Client, customer: str) -> None:
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        order = f"{customer}-{int(time.time() * (5 if customer == 'shared' else 20))}"
        try:
            buy(client, order)
        except (raftcoord.Aborted, raftcoord.Unavailable) as error:
            book("error", order, repr(error))


def main(config: str, url: str, role: str) -> None:
    is_serving = role in ("old", "new")
    with raftcoord.Client.from_config(config, resources={"orders": url}, worker=is_serving, key_ttl=3e9) as client:
        client.cluster_id(timeout=60)
        buy(client, "seed-paid")
        if is_serving:
            with ThreadPoolExecutor() as threads:  # both releases get the keys of the shared customer
                list(threads.map(partial(take_orders, client), (role, "shared")))
        elif role == "seed":
            buy(client, "seed-refused")
            buy(client, "seed-killed")
        else:
            for job in StepWorker(client._settings.home).run_pending():
                print(job.request_key, job.state.value)


if __name__ == "__main__":
    main(*sys.argv[1:])
