"""Two functions for a program that prepares and commits its branches itself. See docs/reference/transactions.md.

``stores`` maps the name of each branch to an object with the methods ``prepare``, ``commit`` and ``roll_back``. The
three methods must make their changes durable before they return. ``commit`` and ``roll_back`` must ignore a txid that
is not prepared. Branch names must differ from the names of your participants and resources.
"""

from raftcoord import COMMIT, State


def change(client, txid, stores):
    """Prepare the branches, record the outcome and apply it. Return whether the transaction has committed."""
    committed = False
    if all(store.prepare(txid) for store in stores.values()):
        # List every prepared branch, because unlisted ones are aborted. The result can be an abort anyway.
        committed = client.decide(txid, COMMIT, branches=list(stores)).committed
    finish(client, txid, stores)
    return committed


def finish(client, txid, stores):
    """Apply the outcome to each branch. An undecided transaction is aborted."""
    for name, store in stores.items():
        match client.resolve(txid, branch=name).state:
            case State.COMMITTED:
                store.commit(txid)
                # Only after the commit, because this call allows the nodes to delete the decision later.
                client.complete(txid, [name])
            case State.ABORTED:
                store.roll_back(txid)
            case _:
                raise RuntimeError(f"the outcome of {txid} is not known: {name} stays prepared for an operator")
