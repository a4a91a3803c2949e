"""Follows the guides about steps and tasks."""

import shutil

import httpx

from raftcoord.processes.ports import find_free_ports
from tests.judges.releases.manual.project import PYTEST, Project
from tests.support.until import until


def save_payments(project: Project) -> None:
    """Write the steps and tasks that several guides import."""
    project.write({"payments.py": project.block("# payments.py", "steps") + project.block("@charge.lookup", "steps")})


def follow_steps(project: Project) -> None:
    save_payments(project)
    project.save("checkout.py")
    printed = project.run(project.block("sh checkout"))
    assert (printed.count("order 1"), printed.count("confirmed order")) == (3, 1), printed
    assert project.query("orders.db", "SELECT * FROM orders") == [("charge-1",)]


_TEST_WITH_FAULTS = """
import requests

class MyFakeGateway:
    def pay(self):
        return "paid"

BLOCK
def test_gateway_works_outside_crash_tests():
    assert gateway.pay() == "paid"
"""
_TEST_WITH_CLUSTER = """
@pytest.mark.django_db(transaction=True, databases="__all__")
def test_transactional_test_has_a_cluster(request):
    assert "raftcoord_django" in request.fixturenames
"""


def follow_test_your_program(project: Project) -> None:
    save_payments(project)
    tests = [project.block(text) for text in ("# test_checkout.py", "fail_next", "crash_test")]
    project.write(
        {"test_checkout.py": "".join(tests) + _TEST_WITH_FAULTS.replace("BLOCK", project.block("with_faults"))}
    )
    assert "4 passed" in project.run(f"{PYTEST} test_checkout.py")

    shutil.copytree(project.manual.examples / "django_shop", project.path / "site")
    settings = project.block("ini pytest.ini")
    project.write({"site/pytest.ini": settings, "site/test_site.py": f"import pytest\n{_TEST_WITH_CLUSTER}"})
    assert "1 passed" in project.run(f"cd site; {PYTEST} -p pytest_django.plugin --ds shop.settings test_site.py")

    project.write({"seats.py": project.example("custom_participant/seats.py")})
    project.run_python(f"from seats import Seats\n{project.block('cluster.serve')}")


def start_mock_stripe(project: Project) -> str:
    """Start the example's stand-in for Stripe, and return its URL."""
    (port,) = find_free_ports(1)
    shutil.copy(project.manual.examples / "stripe_shop" / "mock_stripe.py", project.path)
    program = f"server = MockStripe({port})\nprint('stripe ready')\nserver.serve_forever()"
    project.write({"run_stripe.py": f"from mock_stripe import MockStripe\n{program}"})
    project.start("python run_stripe.py")
    return f"http://127.0.0.1:{port}"


def count_stripe_refunds(project: Project) -> int:
    return sum(log.read_text().count('"POST /v1/refunds HTTP/1.1" 200') for log in project.path.glob("*.log"))


def follow_stripe(project: Project) -> None:
    def buy(key: str, method: str) -> httpx.Response:
        return web.post("/tickets", json={"seat": "A1", "payment_method": method}, headers={"Idempotency-Key": key})

    project.environment |= {"STRIPE_API_KEY": "sk_test_mock", "STRIPE_API_BASE": start_mock_stripe(project)}
    shutil.copy(project.manual.examples / "stripe_shop" / "main.py", project.path)
    project.write({"payments.py": project.block("API_VERSION = ")})
    (port,) = find_free_ports(1)
    project.start(f"uvicorn main:app --port={port}", ready="Uvicorn running")
    web = project.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False))
    assert buy("1", "pm_card_chargeDeclined").status_code == 402
    assert [buy("2", "pm_card_visa").json() for _ in range(2)] == [{"seat": "A1", "payment": "pi_2"}] * 2
    assert buy("3", "pm_card_visa").status_code == 409
    until(lambda: count_stripe_refunds(project) == 1, "the payment for the taken seat is refunded")
