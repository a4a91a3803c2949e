"""Draws mixes of small clients, fleets and jobs."""

import random
from typing import Final, Literal, NamedTuple

CONNECTIONS: Final = (1, 2, 8, 48, 150, 300, 500)


class Service(NamedTuple):
    """A participant that runs ``threads`` requests at a time. A vote takes ``work_s``, and an outcome ``outcome_s``.

    With ``defers``, it is a custom participant that serves its own queue in the order of arrival.
    """

    threads: int
    work_s: float
    outcome_s: float = 0.0
    defers: bool = False

    @property
    def capacity(self) -> float:
        """The most transactions per second."""
        return self.threads / (self.work_s + self.outcome_s)


class Program(NamedTuple):
    """A client with its own certificate. Each submit names the participants of one of its ``orders``.

    A small client submits ``rate`` times per second. A fleet or job has ``callers``, which submit again when they have
    a response. With ``has_run_before``, the program has submitted once, and has been idle since.
    """

    kind: Literal["small", "fleet", "job"]
    connections: int
    orders: tuple[tuple[str, ...], ...]
    timeout_s: float
    begins_s: float
    rate: float = 0.0
    callers: int = 0
    has_run_before: bool = False
    first_timeout_s: float = 0.0
    """If set, a small client begins with one more submit, which has this timeout."""

    @property
    def participants(self) -> set[str]:
        return {name for order in self.orders for name in order}


class Mix(NamedTuple):
    services: dict[str, Service]
    programs: list[Program]
    has_tls: bool = True


def generate(seed: int) -> Mix:
    """Return one or two small clients, and a fleet, a job or both, which begin while the small clients work."""
    rng = random.Random(seed)
    threads = rng.choice([1, 4])
    total_s = threads / rng.choice([20, 50, 200, 400, 1_000])
    outcome_s = total_s * rng.choice([0.0, 0.5, 0.9])
    services = {
        "stock": Service(threads, total_s - outcome_s, outcome_s),
        "mail": Service(8, 0.002),
        "payment": Service(10_000, rng.choice([0.25, 0.4, 0.8])),
    }
    programs = [_draw_small_client(rng, services) for _ in range(rng.randint(1, 2))]
    has_tls = rng.random() < 0.85
    for draw in rng.choice([[_draw_job], [_draw_job], [_draw_fleet], [_draw_fleet], [_draw_job, _draw_fleet]]):
        programs.append(draw(rng, has_tls))
    if not outcome_s and rng.random() < 0.5:
        services["stock"] = services["stock"]._replace(defers=True)
    return Mix(services, programs, has_tls)


def _draw_small_client(rng: random.Random, services: dict[str, Service]) -> Program:
    order = rng.choice([("stock",), ("stock",), ("stock", "mail"), ("mail",), ("payment",), ("stock", "payment")])
    work_s = max(services[name].work_s for name in order)
    timeout_s = rng.choice([each for each in (0.3, 1.0, 2.0, 5.0) if each > 1.2 * work_s])
    return Program("small", rng.randint(1, 3), (order,), timeout_s, rng.uniform(0, 0.5), rate=rng.choice([2, 10, 20]))


def _draw_job(rng: random.Random, has_tls: bool) -> Program:
    return Program(
        "job",
        rng.choice(CONNECTIONS) if has_tls else 1,  # without TLS, each connection is another client
        rng.choice([(("stock",),), (("stock", "mail"),), (("stock",), ("mail",))]),
        timeout_s=30.0,
        begins_s=rng.uniform(1, 2),
        callers=rng.choice([500, 1_500, 3_000]),
        has_run_before=rng.random() < 0.5,
    )


def _draw_fleet(rng: random.Random, has_tls: bool) -> Program:
    connections = rng.choice(CONNECTIONS)
    return Program(
        "fleet",
        connections,
        rng.choice([(("payment",),), (("payment", "mail"),), (("payment",), ("payment", "mail")), (("stock",),)]),
        timeout_s=5.0,
        begins_s=rng.uniform(1, 2),
        callers=connections * rng.randint(1, 2),
        has_run_before=rng.random() < 0.5,
    )
