"""The adapters in docs/examples/grpc, with a real server. Pickled namespaces replace the generated messages."""

import pickle
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import Aborted, Refused
from tests.client.txn.joined.orm import Services, services, spend, started
from tests.steps.engines import Account
from tests.support.paths import ROOT

__all__ = ["services", "started"]

grpc = pytest.importorskip("grpc")


class Guide:
    """The example's service and caller. ``after_work`` runs in the service, after its write."""

    def __init__(self, services: Services) -> None:
        self.services, self.attempts = services, 0
        self.after_work: Any = lambda: None
        self.names: dict[str, Any] = {
            "Item": Account,
            "sessions": services.sessions("stock"),
            "stock_pb2": SimpleNamespace(TakeRequest=self._build_request, TakeReply=self._build_reply),
            "stock_pb2_grpc": SimpleNamespace(StockServicer=object),
        }
        for name in ("grpc_service.py", "grpc_caller.py"):
            exec((ROOT / "docs" / "examples" / "grpc" / name).read_text(), self.names)
            usage = re.findall(r"^    .*\n(?:    .*\n|\n)*", self.names["__doc__"], re.M)[0]
            exec(dedent(usage), self.names)
        methods = {"Take": self.names["Stock"]().Take, "Plain": lambda *_: SimpleNamespace(left=0)}
        handlers = {
            name: grpc.unary_unary_rpc_method_handler(each, pickle.loads, pickle.dumps)
            for name, each in methods.items()
        }
        self.threads = ThreadPoolExecutor(2)
        self.server = grpc.server(self.threads, [grpc.method_handlers_generic_handler("Stock", handlers)])
        port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()
        self.channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])
        self.use_method("Take")

    def _build_request(self, item: str, count: int) -> SimpleNamespace:
        return SimpleNamespace(item="alice", count=count)

    def _build_reply(self, left: int) -> SimpleNamespace:
        self.after_work()
        return SimpleNamespace(left=left)

    def use_method(self, name: str) -> Any:
        method = self.channel.unary_unary(f"/Stock/{name}", pickle.dumps, pickle.loads)
        self.names["stub"] = SimpleNamespace(Take=method)
        return method

    def order(self) -> Any:
        def work(session: Any) -> Any:
            self.attempts += 1
            spend(session)
            return self.names["checkout"](session)

        with self.services.orders() as session:
            return session.run(work, attempts=2)


@pytest.fixture
def guide(services: Services) -> Iterator[Guide]:
    yield (made := Guide(services))
    made.channel.close()
    made.server.stop(None).wait()
    made.threads.shutdown()


def test_service_commits_with_its_caller(guide: Guide, services: Services) -> None:
    assert guide.order() == 99
    assert services.spent() == {"orders": 1, "stock": 1}


def test_service_rolls_back_with_its_caller(guide: Guide, services: Services) -> None:
    with services.orders() as session:
        spend(session)
        assert guide.names["checkout"](session) == 99
        assert services.banks["stock"].prepared()
    assert services.spent() == {}


def test_caller_continues_after_a_refusal(guide: Guide, services: Services) -> None:
    services.banks["stock"].sql("UPDATE accounts SET amount = 0")
    assert guide.order() == "sold out"
    assert services.spent() == {"orders": 1, "stock": 100}


def test_refusal_after_a_write_changes_nothing(guide: Guide, services: Services) -> None:
    def refuse() -> None:
        raise Refused("too late")

    guide.after_work = refuse
    assert guide.order() == "too late"
    assert services.spent() == {"orders": 1}


def test_failure_aborts_and_is_retried(guide: Guide, services: Services) -> None:
    guide.after_work = lambda: 1 / 0
    with pytest.raises(Aborted, match="failed with status 500"):
        guide.order()
    assert (guide.attempts, services.spent()) == (2, {})


def test_unreachable_service_aborts_and_is_retried(guide: Guide, services: Services) -> None:
    guide.server.stop(None).wait()
    with pytest.raises(Aborted, match="did not respond"):
        guide.order()
    assert (guide.attempts, services.spent()) == (2, {})


def test_work_that_ends_after_the_timeout_is_rolled_back(guide: Guide, services: Services) -> None:
    guide.after_work = (timed_out := threading.Event()).wait
    request = SimpleNamespace(item="alice", count=1)
    try:
        with pytest.raises(Aborted, match="did not respond"), services.order() as session:
            session.http("stock", guide.names["send"], guide.use_method("Take"), request, timeout=0.5)
    finally:
        timed_out.set()
    guide.threads.shutdown()
    assert services.spent() == {}


@pytest.mark.parametrize("method", ["Plain", "Missing"])
def test_response_without_a_receipt_is_not_retried(guide: Guide, services: Services, method: str) -> None:
    guide.use_method(method)
    with pytest.raises(Aborted, match="without a receipt"):
        guide.order()
    assert (guide.attempts, services.spent()) == (1, {})


def test_request_without_a_ticket_is_refused(guide: Guide, services: Services) -> None:
    with pytest.raises(grpc.RpcError) as raised:
        guide.use_method("Take")(SimpleNamespace(item="alice", count=1), timeout=30)
    assert raised.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert services.spent() == {}
