"""Small clients commit, and fleets and jobs keep their rate, among other clients. See ``tests/judges/client_mixes``."""

import pytest

from tests.judges.client_mixes.generator import Mix, Program, Service, generate
from tests.judges.client_mixes.rules import find_faults
from tests.judges.client_mixes.world import run

SERVICES = {
    "stock": Service(1, 0.0025),
    "mail": Service(8, 0.002),
    "payment": Service(10_000, 0.4),
    "printer": Service(1, 0.005, 0.045),
    "custom": Service(1, 0.0025, defers=True),
}
STOCK = (("stock",),)
SHOP = Program("small", 1, STOCK, timeout_s=1.0, begins_s=0.0, rate=10)
JOB = Program("job", 500, STOCK, timeout_s=30.0, begins_s=1.01, callers=1_500)
FLEET = Program("fleet", 300, (("payment", "mail"),), timeout_s=5.0, begins_s=1.0, callers=300)

EXAMPLES = {
    "first burst": [SHOP, JOB._replace(connections=48)],
    "job with hundreds of connections": [SHOP, JOB._replace(has_run_before=True)],
    "job that mostly uses a fast participant": [SHOP, JOB._replace(orders=(*STOCK, ("mail",), ("mail",)))],
    "job that fills the participant's queue": [SHOP, JOB._replace(connections=1, callers=3_000)],
    "job at a slow participant": [SHOP._replace(orders=(("printer",),), rate=2), JOB._replace(orders=(("printer",),))],
    "job at a participant that defers": [SHOP._replace(orders=(("custom",),)), JOB._replace(orders=(("custom",),))],
    "fleet that waits for another participant": [SHOP._replace(orders=(("mail",),), timeout_s=0.3), FLEET],
    "fleet with a slow participant": [SHOP._replace(orders=(("payment",),), timeout_s=0.6), FLEET],
    "one short timeout": [SHOP._replace(orders=(("payment",),), timeout_s=5.0, first_timeout_s=0.02), FLEET],
}


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_keeps_the_rules(name: str) -> None:
    mix = Mix(SERVICES, EXAMPLES[name])
    assert list(find_faults(mix, run(mix))) == []


def test_fleet_keeps_its_rate_while_a_participant_that_it_rarely_uses_hangs() -> None:
    shop = SHOP._replace(orders=(("mail",),), timeout_s=0.2, rate=50)
    fleet = FLEET._replace(orders=(*[("payment",)] * 300, ("mail",)))
    _, result = run(Mix(SERVICES | {"mail": Service(1, 60.0)}, [shop, fleet]))
    assert result.rate > 0.9 * fleet.callers / SERVICES["payment"].work_s


def test_limit_on_deferred_prepares_aborts_nothing_at_a_participant_without_a_queue() -> None:
    shop = SHOP._replace(orders=(("payment",),))
    results = run(Mix(SERVICES | {"payment": Service(10_000, 0.4, defers=True)}, [shop, FLEET._replace(callers=900)]))
    assert [result.failed for result in results] == [0, 0]


@pytest.mark.parametrize(
    "seeds",
    [
        *(range(n, n + 1) for n in range(5)),
        *(pytest.param(range(n, n + 50), marks=pytest.mark.nightly) for n in range(5, 305, 50)),
    ],
    ids=str,
)
def test_generated_mixes_keep_the_rules(seeds: range) -> None:
    for seed in seeds:
        mix = generate(seed)
        assert list(find_faults(mix, run(mix))) == [], f"python -m tests.judges.client_mixes --seed {seed} --count 1"
