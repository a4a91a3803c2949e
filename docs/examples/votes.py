"""Two-phase commit as ZooKeeper's recipe has it: each site writes its vote, and a coordinator watches. See
docs/reference/transactions.md.

RAFTCOORD_CONFIG=cluster.yaml python votes.py paris=ready tokyo=ready quito=full
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from raftcoord import ABORT, COMMIT, Client, TxId


def vote(client, transaction, number, state):
    """A site.

    Its vote is a separate decision, whose txid begins like that of the transaction. Then it waits for the outcome.
    """
    child = TxId.parse(f"{str(transaction)[:-2]}{number:02x}")
    client.decide(child, *((COMMIT,) if state == "ready" else (ABORT, (), state)))
    return client.outcome(transaction).state.name


def coordinate(client, transaction, begun, count):
    """Count the votes. Each outcome arrives as soon as it is recorded, so there is no polling."""
    for seen, child in enumerate(client.watch(str(transaction)[:-2], after=begun), 1):
        if child.state.name == "ABORTED":
            return client.decide(transaction, ABORT, reason=child.reason)
        if seen == count:
            return client.decide(transaction, COMMIT)


states = [site.partition("=")[2] for site in sys.argv[1:]]
if not 1 <= len(states) <= 255:  # a site's number is the last byte of its txid
    sys.exit("usage: votes.py SITE=STATE... (1 to 255 sites)")

# Each site needs its own thread, because it waits until all sites have voted.
with Client.from_env() as client, ThreadPoolExecutor(len(states)) as sites:
    transaction = TxId.parse(f"{str(TxId.new())[:-2]}00")
    begun = client.status(transaction).index
    told = [sites.submit(vote, client, transaction, number, state) for number, state in enumerate(states, 1)]
    print(coordinate(client, transaction, begun, len(told)))
    print([each.result() for each in told])
