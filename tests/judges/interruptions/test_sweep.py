"""An interruption at any point keeps the books exact, and the next transactions work or fail loudly.

The sample depends on the seed and the names of the functions. A failure names its point. To repeat it, pass
``--match`` to ``python -m tests.judges.interruptions.sweep``.
"""

import subprocess
import sys

import pytest

from tests.databases.banks import Bank
from tests.support.paths import program_environment

PARTS = 4
"""The complete sweeps are split, so that each test ends within its time limit."""
each_part = pytest.mark.parametrize(
    "part", [pytest.param(each, marks=pytest.mark.xdist_group(f"sweep {each}")) for each in range(PARTS)]
)


def sweep(banks: list[Bank], *options: str) -> None:
    command = [sys.executable, "-m", "tests.judges.interruptions.sweep", *(bank.url for bank in banks), *options]
    subprocess.run(command, env=program_environment(), check=True)


@pytest.mark.slow("it waits for the undos of interrupted orders")
@pytest.mark.parametrize("banks", ["postgresql+postgresql"], indirect=True)
def test_sample_of_points(banks: list[Bank]) -> None:
    sweep(banks, "--sample", "6")


@pytest.mark.slow("it waits for the undos of interrupted orders")
@pytest.mark.parametrize("banks", ["postgresql+mariadb"], indirect=True)
def test_points_where_cleanup_begins(banks: list[Bank]) -> None:
    exits = r", (atomic|Block|Transaction|Lock)\.__exit__|^[^<]*< (Block|Lock)\.__exit__[^<]*<[^<]*$"
    savepoints = r"__exit__:\d+ < (Block\._leave_savepoint|BlockTransaction\.savepoint)"
    pattern = f"{exits}|{savepoints}|, BlockConnection.release|accept, await [12]$"
    sweep(banks, "--kinds", "1", "--match", pattern, "--shops", "locks", "django", "async-django")


@pytest.mark.slow("it waits for the undos of interrupted orders")
@pytest.mark.parametrize("banks", ["postgresql+postgresql"], indirect=True)
def test_points_where_a_session_ends_its_transaction(banks: list[Bank]) -> None:
    sweep(banks, "--kinds", "1", "--match", r"Atomic\.(finish|forget|roll_back)", "--shops", "joined")


@pytest.mark.slow("it waits for the undos of interrupted orders")
@pytest.mark.parametrize("banks", ["postgresql"], indirect=True)
def test_points_where_a_block_begins_to_refuse_others(banks: list[Bank]) -> None:
    sweep(banks, "--kinds", "1", "--match", "_set_as_current|set_runner", "--shops", "session")


@pytest.mark.nightly
@each_part
@pytest.mark.parametrize("banks", ["postgresql+mariadb"], indirect=True)
@pytest.mark.parametrize("shops", ["client locks joined", "session", "django"])
def test_every_point(banks: list[Bank], shops: str, part: int) -> None:
    """Each point gets one kind of exception. Its neighbours, which have the same handlers, get the others."""
    sweep(banks, "--kinds", "1", "--part", str(part), str(PARTS), "--shops", *shops.split())


@pytest.mark.nightly
@pytest.mark.parametrize("banks", ["postgresql+mariadb"], indirect=True)
@pytest.mark.parametrize("shop", ["async-client", "async-session", "async-django"])
def test_every_await(banks: list[Bank], shop: str) -> None:
    sweep(banks, "--shops", shop)


@pytest.mark.nightly
@pytest.mark.parametrize("banks", ["postgresql"], indirect=True)
@each_part
def test_every_point_of_one_phase_commit(banks: list[Bank], part: int) -> None:
    sweep(banks, "--kinds", "1", "--part", str(part), str(PARTS), "--shops", "client", "session", "django")
