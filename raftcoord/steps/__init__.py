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

states.py has the states and transitions of these rows, and legacy.py reads those of earlier releases.

A restore can lose a claim. origin.py and restores.py detect that, and hold the step for an operator.

Clocks choose when an undo is tried. They never decide whether a step is undone.
"""
