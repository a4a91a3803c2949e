"""Add this alias to the settings for django_holds.py.

``MIRROR`` keeps it out of raftcoord's transactions, so do not list it in ``RAFTCOORD["DATABASES"]``.
"""

# ruff: noqa: F821  # DATABASES is in your settings

DATABASES["holds"] = {
    **DATABASES["default"],
    "ATOMIC_REQUESTS": False,
    "TEST": {"MIRROR": "default"},
}
