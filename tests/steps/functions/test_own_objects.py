"""A job's identity does not depend on the private state of the raftcoord objects that its function has captured."""

import json
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord import AsyncClient, Client, Clusters, Config
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.steps.functions import captures, registry
from raftcoord.steps.functions.decorators import TASKS
from tests.support.new_process import NewProcess
from tests.support.until import until


class Gateway:
    """The task's code does not name ``_account``, so only the hash of everything captured identifies a gateway."""

    def __init__(self, account: str, sent: list[str]) -> None:
        self._account = account
        self._note = sent.append

    def send(self, order: int) -> None:
        self._note(f"{self._account} {order}")


class Stock(DatabaseParticipant):
    def reserve(self, db: Any, payload: Any) -> None: ...
    def confirm(self, db: Any, payload: Any) -> None: ...
    def cancel(self, db: Any, payload: Any) -> None: ...


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    yield
    TASKS.pop("notify", None)
    registry._warned.clear()


def define(gateway: Any, captured: Any = None) -> Any:
    @raftcoord.task
    def notify(key: str, order: int) -> None:
        gateway.send(order)
        assert captured is not None

    return notify


def define_with_grace(gateway: Any, client: Any) -> Any:
    @raftcoord.task
    def notify(key: str, order: int) -> None:
        gateway.send(order)
        assert client.grace

    return notify


def define_with_resources(client: Any) -> Any:
    @raftcoord.task
    def notify(key: str) -> object:
        return client.resources

    return notify


def make_config(name: str, port: int = 2) -> Config:
    nodes = f"nodes: [{{name: n1, peer: '127.0.0.1:1', client: '127.0.0.1:{port}'}}]"
    return Config.parse(f"cluster: {name}\ndata_dir: data\n{nodes}")


def make_stock(account: str) -> Stock:
    stock = Stock("stock", "sqlite:///stock.db")
    stock._account = account
    return stock


def make_engine(name: str) -> Any:
    return create_engine(f"sqlite:///{name}.db")


def make_client(name: str) -> Client:
    return Client.from_config(make_config(name))


def make_client_with_url(url: str) -> Client:
    return Client.from_config(make_config("shop"), resources={"orders": url})


def make_merchants_client(merchant: str) -> Client:
    client = make_client("shop")
    client.merchant = merchant
    return client


OBJECTS: dict[str, Callable[[str], Any]] = {
    "client": make_client,
    "asynchronous client": lambda name: AsyncClient.from_config(make_config(name)),
    "client of another database": lambda name: make_client_with_url(f"sqlite:///{name}.db"),
    "client of another address": lambda name: Client.from_addresses([f"127.0.0.1:{ord(name[0])}"]),
    "client of another cluster with the same name": lambda name: Client.from_config(make_config("shop", ord(name[0]))),
    "client of another user": lambda name: make_client_with_url(f"postgresql://{name}@127.0.0.1:1/orders"),
    "client of another schema": lambda name: make_client_with_url(
        f"postgresql://127.0.0.1:1/orders?options=-csearch_path%3D{name}"
    ),
    "application's attribute on a client": make_merchants_client,
    "method of a client": lambda name: make_client(name).submit,
    "admin": lambda name: make_client(name).admin,
    "lock": lambda name: make_client("shop").lock(name),
    "config": make_config,
    "config with the same name": lambda name: make_config("shop", ord(name[0])),
    "clusters": lambda name: Clusters([make_config(name)]),
    "outcome": lambda name: raftcoord.Outcome(raftcoord.TxId.new(1, bytes(10)), False, name, 1, 1),
    "participant": lambda name: Stock(name, "sqlite:///stock.db"),
    "attribute of a participant's subclass": make_stock,
    "participant with an adapter": lambda name: Stock(name, SqlAlchemyDatabase(sessionmaker(make_engine("stock")))),
    "participant of another database": lambda name: Stock("stock", f"sqlite:///{name}-stock.db"),
    "adapter": lambda name: SqlAlchemyDatabase(sessionmaker(make_engine(name))),
    "accounts": lambda name: SqliteParticipant(f"{name}.db"),
    "attached engine": lambda name: attach(make_engine(name), "orders"),
    "session": lambda name: Session(attach(make_engine(name), "orders"), client=make_client("shop")),
}


def compute_hash(captured: Any) -> str:
    found = str(define(None, captured)._identity.captured)
    if isinstance(captured, DatabaseParticipant | SqliteParticipant):
        captured.close()
    return found


def compute_hashes(directory: str, name: str) -> dict[str, str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        return {kind: compute_hash(make(name)) for kind, make in OBJECTS.items()}


def test_hashes_are_equal_in_two_processes(in_new_process: NewProcess, tmp_path: Path) -> None:
    first, second = (in_new_process(compute_hashes, str(tmp_path), "eu") for _ in range(2))
    assert first == second


@pytest.mark.parametrize("kind", OBJECTS)
def test_objects_for_two_accounts_have_different_hashes(kind: str) -> None:
    assert compute_hash(OBJECTS[kind]("eu")) != compute_hash(OBJECTS[kind]("us"))


@pytest.mark.parametrize("kind", ["client", "participant of another database"])
def test_job_waits_if_the_only_definition_has_another_cluster_or_store(kind: str) -> None:
    first, second = OBJECTS[kind]("eu"), OBJECTS[kind]("us")
    with closing(first), closing(second):
        source = define(None, first)._source
        TASKS.pop("notify")
        define(None, second)
    assert "had captured other values" in TASKS.explain_unrunnable("notify", source, None, None)


def test_two_transactions_have_different_hashes() -> None:
    with make_client("shop") as client:
        assert compute_hash(client.transaction()) != compute_hash(client.transaction())


@pytest.mark.parametrize("kind", [kind for kind in OBJECTS if kind not in ("attached engine", "session")])
def test_hash_has_no_private_name_of_raftcoord(kind: str) -> None:
    captured = OBJECTS[kind]("eu")
    values = captures._iter_plain_values({"captured": captured}, None)
    private = [(path, text) for path, text in values if "._" in path or text.startswith("_") or "<locals>" in text]
    assert [path for path, _ in private] == (["captured._account"] if "subclass" in kind else [])
    compute_hash(captured)  # closes it


def test_attaching_an_engine_keeps_its_hash() -> None:
    assert compute_hash(attach(make_engine("eu"), "orders")) == compute_hash(make_engine("eu"))


def test_new_password_keeps_the_hash_of_a_client() -> None:
    clients = [make_client_with_url(f"postgresql://app:{each}@127.0.0.1:1/orders") for each in ("app", "new")]
    assert compute_hash(clients[0]) == compute_hash(clients[1])


def test_task_can_be_defined_before_its_participant_is_initialized() -> None:
    assert compute_hash([Stock.__new__(Stock)])


def run_shop(url: str, is_worker: bool) -> list[str]:
    """Define one task for two gateways. Either schedule a job for each, or run the jobs."""
    os.environ["RAFTCOORD_URL"] = "none"
    sent: list[str] = []
    with Client.from_env(resources={"orders": url}, worker=is_worker) as client:
        tasks = [define_with_grace(Gateway(account, sent), client) for account in ("eu", "us")]
        if is_worker:
            until(lambda: len(sent) == 2, "both jobs have run")
            return sorted(sent)
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as db, client.transaction() as tx:
            tx.enlist(db, "orders")
            for order, task in enumerate(tasks):
                tx.after_commit(task, order)
    return sent


def test_task_that_captures_a_client_runs_in_another_process(in_new_process: NewProcess, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/orders.db"
    assert in_new_process(run_shop, url, False) == []
    assert in_new_process(run_shop, url, True) == ["eu 0", "us 1"]


# The next tests read jobs whose hashes include the private attributes of a client.


def store_source(function: Any, **fields: Any) -> str:
    return json.dumps(json.loads(function._source) | {"captured": "0123456789abcdef"} | fields)


def test_stored_job_runs_with_the_only_definition() -> None:
    notify = define_with_grace(Gateway("eu", []), make_client("shop"))
    used = {"client._settings.grace": "97716c"}
    assert TASKS.find("notify", store_source(notify, used=used, measures=list(used))) is notify


def test_stored_job_waits_if_only_its_hash_identified_a_definition() -> None:
    client = make_client("shop")
    notify = [define_with_grace(Gateway(account, []), client) for account in ("eu", "us")][-1]
    reason = TASKS.explain_unrunnable("notify", store_source(notify), None, None)
    assert "raftcoord job retry ID --by-name" in reason


def test_stored_job_waits_if_it_used_a_private_value_that_cannot_be_compared() -> None:
    notify = define_with_resources(make_client("shop"))
    source = store_source(notify, used={"client._settings.resources": "97716c"})
    assert "raftcoord job retry ID --by-name" in TASKS.explain_unrunnable("notify", source, None, None)
