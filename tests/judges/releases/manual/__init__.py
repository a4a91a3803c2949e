"""Functions that follow the previous release's pages. ``test_previous_manual.py`` runs them."""

import pytest

pytest.register_assert_rewrite(
    *(f"{__name__}.{name}" for name in ("project", "databases", "django_sites", "participants", "steps", "web"))
)
