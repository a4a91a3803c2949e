"""The runs of this package. The default tests make one round of faults per stack, on PostgreSQL."""

from typing import Any

import pytest

from tests.judges.participants.web_stacks.judge import judge
from tests.judges.participants.web_stacks.site import Settings

SETUPS: dict[str, dict[str, Any]] = {
    "postgresql": {"database": "postgresql"},
    "mariadb": {"database": "mariadb"},
    "pooler": {"database": "postgresql", "has_pooler": True},
    "preload": {"database": "postgresql", "is_preloaded": True},
}

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow("it starts a database, three nodes and two web servers, and kills them in turn"),
    pytest.mark.parametrize("stack", ["fastapi", "flask"]),
]


def check(settings: Settings) -> None:
    for package in ("fastapi", "uvicorn") if settings.stack == "fastapi" else ("flask_sqlalchemy", "gunicorn"):
        pytest.importorskip(package)
    report = judge(settings)
    assert report.violations == [], report.log


def test_sums_are_exact_and_web_requests_succeed_despite_kills(stack: str) -> None:
    check(Settings(stack, "postgresql", orders=100))


@pytest.mark.nightly
@pytest.mark.parametrize("setup", SETUPS)
def test_sums_are_exact_and_web_requests_succeed_in_a_long_run(stack: str, setup: str) -> None:
    check(Settings(stack, orders=2000, **SETUPS[setup]))
