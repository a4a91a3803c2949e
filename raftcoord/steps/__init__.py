"""Keys, steps and tasks. All three are rows in the home database, written in the transaction's own branch.

So they share the transaction's outcome, and the ledger needs nothing new.

A **key** is a row with the result. Its unique index makes a duplicate wait, even while the branch is prepared.

A **task** is a row that a worker finds after the commit.

A **step** has two rows. Its *intent* is committed outside of the transaction before the provider is called, so it
survives an abort or a crash. Its *claim* is inserted inside the transaction, so it survives only a commit.

1. A new step inserts its claim, then commits its intent, calls the provider, and stores the result in the intent.
2. A retry takes over an open intent with the same arguments: it inserts the claim, and then checks that the intent is
   still open. It holds the claims of the other intents in the same way while it marks them for their undo.
3. To undo a step, a worker commits the same claim, and then checks that the intent is unfinished. The unique index
   decides between transaction, retry and worker at every isolation level. A SELECT could not, because it does not
   see a prepared branch.
4. Clean-up copies the meaning of a committed claim into its intent, and only then deletes the claim. The checks in 2
   and 3 detect a claim that was deleted in the meantime.

home/states.py has the states and transitions of these rows. In rows from version 1 of the tables, a migration leaves
``source``, ``undo_ms`` and ``origin`` NULL.

A restore can lose a claim. home/origin.py and jobs/restores.py detect that, and hold the step for an operator.

Clocks choose when an undo is tried. They never decide whether a step is undone.

The path of a step (interfaces.py lists what it uses from the transaction):

1. ``tx.step`` validates and serializes the arguments (transaction/calls.py, functions/).
2. If an earlier attempt of the request made the same call, its result is reused. If it made different calls, those are
   undone first (transaction/order.py). These rules have no I/O, so Django's ``TestCase`` runs them too.
3. The transaction claims the step, and another connection commits its intent (transaction/home_branch.py).
4. The function runs, and its result is stored.
5. At the end of the request, steps that did not commit are undone (keys/request.py, jobs/undo.py).

The path of a job, in jobs/:

1. A commit wakes the worker, or the worker polls (runner.py).
2. The worker finds the due rows of each function, and leases tasks in batches (backlog.py, dispatcher.py).
3. The scheduler divides the worker's threads among the functions that have due jobs (scheduler.py).
4. A job from a copied database is held (restores.py). A task waits until its transaction has committed in the other
   databases (other_databases.py). An undo waits until it has claimed the step, and for the undos of later steps.
5. The worker calls the function, and records its result or failure (tries.py).
"""
