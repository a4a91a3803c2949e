"""Generated mixes of clients, which run against the real fair queue in simulated time.

    python -m tests.node.mixes --count 300

``generator`` draws a mix from a seed, ``world`` runs it, and ``rules`` judges the result. To compare an earlier
release, put its source first on ``PYTHONPATH``, and start Python with ``-P``.
"""
