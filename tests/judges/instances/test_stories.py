"""The examples, on each kind of store. They run in another process, which starts its own nodes and server."""

import subprocess
import sys

import pytest

from tests.judges.instances.examples import EXAMPLES
from tests.support.paths import ROOT, program_environment

pytestmark = [pytest.mark.cluster, pytest.mark.real_start]


@pytest.mark.slow("starts three nodes and five instances")
def test_short_story_keeps_the_rules() -> None:
    play("postgresql", "short")


@pytest.mark.nightly
@pytest.mark.parametrize("store", ["postgresql", "mariadb", "redis"])
def test_further_instance_never_makes_a_participant_worse(store: str) -> None:
    play(store, *EXAMPLES)


@pytest.mark.nightly
def test_last_seat_is_sold_once_with_a_real_replica() -> None:
    play("postgresql-replica", "lost-vote")


def play(store: str, *examples: str) -> None:
    command = [sys.executable, "-m", "tests.judges.instances", store, *(f"--example={each}" for each in examples)]
    done = subprocess.run(command, cwd=ROOT, env=program_environment(), capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stderr + done.stdout, pytrace=False)
    if done.stdout.startswith("NOT TESTED"):
        pytest.skip(done.stdout.strip())
