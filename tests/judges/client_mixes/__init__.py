"""Generated mixes of clients, which run against a node's real limits and a participant's real queue.

    python -m tests.judges.client_mixes --count 300

``generator`` draws a mix from a seed, ``world`` runs it in simulated time, and ``rules`` judges the result.
"""
