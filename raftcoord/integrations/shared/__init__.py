"""Private code that the integrations of all frameworks share: idempotency keys, fingerprints and error responses.

It imports no web framework.
"""
