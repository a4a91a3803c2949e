"""A job finds the function that was scheduled and gets its arguments, or the reason is reported."""

import importlib
import pkgutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.interface.signatures import result_arguments
from raftcoord.steps.functions import decorators, registry, values
from raftcoord.steps.functions.decorators import Step, Task, dump_step_arguments, dump_task_arguments

NOTIFY = "@task\ndef notify(key, order): return 'billing'\n"
OTHER = NOTIFY.replace("billing", "shipping")
RECEIPT = "@dataclass\nclass Receipt: id: str\n"

Deploy = Callable[..., Any]


@pytest.fixture(autouse=True)
def _empty_registries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decorators, "STEPS", registry.Registry())
    monkeypatch.setattr(decorators, "TASKS", registry.Registry())


@pytest.fixture
def deploy(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deploy]:
    """Replaces the program by the given modules, and imports the first one. ``a__b`` is the module ``a.b``."""
    names: set[str] = set()
    path = list(sys.path)

    def unload() -> None:
        for name in names:
            sys.modules.pop(name, None)

    def deploy(**sources: str) -> Any:
        unload()
        decorators.TASKS.clear()
        root = tmp_path_factory.mktemp("release")
        monkeypatch.setattr(sys, "path", [str(root), *path])
        for name, source in sources.items():
            file = Path(root, *name.split("__")).with_suffix(".py")
            file.parent.mkdir(exist_ok=True)
            file.write_text(f"from dataclasses import dataclass\nfrom raftcoord import task\n{source}")
            names.update((name.replace("__", "."), name.split("__")[0]))
        return importlib.import_module(next(iter(sources)).replace("__", "."))

    yield deploy
    unload()


def found(task: Task[...]) -> Task[...] | None:
    return decorators.TASKS.find(task.name, task._source)


def explain_unrunnable(task: Task[...], arguments: str | None = None) -> str:
    return decorators.TASKS.explain_unrunnable(task.name, task._source, arguments, None)


class Gateway:
    def __init__(self, account: object) -> None:
        self.account = account

    def pay(self, key: str) -> object:
        return self.account


def pay(key: str) -> None:
    pass


def options(source: str, text: str) -> str:
    return source.replace("@task", f"@task({text})")


@pytest.mark.parametrize(
    ("before", "after", "is_found"),
    [
        ({"billing": NOTIFY}, {"billing": OTHER}, True),
        ({"billing": NOTIFY}, {"shipping": NOTIFY, "billing": NOTIFY}, False),
        ({"billing": NOTIFY}, {"shipping": OTHER}, False),
        ({"billing": NOTIFY}, {"mails": NOTIFY}, False),
        ({"billing": NOTIFY}, {"mails": OTHER, "billing": "raise SystemExit"}, False),
        ({"billing": NOTIFY}, {"mails": f"import billing\n{OTHER}", "billing": "def notify(): ..."}, False),
        ({"billing": NOTIFY}, {"mails": options(OTHER, "former_names='notify'")}, False),
        ({"firm__billing": NOTIFY}, {"firm__mails": OTHER}, False),
        ({"firm__billing": NOTIFY}, {"firm__shipping": OTHER, "firm__billing": NOTIFY}, False),
        ({"billing": NOTIFY}, {"mails": options(OTHER, "former_names='billing.notify'")}, True),
        ({"billing": NOTIFY}, {"mails": options(OTHER, "name='mail', former_names='billing.notify'")}, True),
        ({"billing": NOTIFY}, {"mails": options(OTHER, "name='mail', former_names='other.notify'")}, False),
        ({"billing": NOTIFY}, {"billing": options(OTHER, "name='mail', former_names=['notify']")}, True),
        ({"billing": NOTIFY}, {"shipping": options(OTHER, "name='notify'")}, False),
        ({"billing": options(NOTIFY, "name='notify'")}, {"shipping": options(OTHER, "name='notify'")}, False),
    ],
)
def test_job_runs_only_in_its_module_or_through_former_names(
    deploy: Deploy, before: dict[str, str], after: dict[str, str], is_found: bool
) -> None:
    old, new = deploy(**before).notify, deploy(**after).notify
    assert found(old) is (new if is_found else None)
    assert explain_unrunnable(old) == "" if is_found else "another program's function" in explain_unrunnable(old)
    assert decorators.TASKS.find("notify", None) is new


def test_renamed_function_and_damaged_source_are_reported(deploy: Deploy) -> None:
    old = deploy(billing=NOTIFY).notify
    assert [decorators.TASKS.find("notify", each) for each in ("{", "1", '{"module":1}')] == [None] * 3
    deploy(billing=NOTIFY.replace("notify", "mail"))
    assert "former_names=['notify']" in explain_unrunnable(old)


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ("cents, card", ((950, "secret"), {})),
        ("card, language='en', cents=1", (("secret",), {"cents": 950})),
        ("card, cents, currency", None),
        ("card, amount=0", None),
    ],
)
def test_stored_arguments_are_matched_by_name_after_signature_change(
    deploy: Deploy, parameters: str, expected: object
) -> None:
    old = deploy(billing=NOTIFY.replace("order", "card, cents=0")).notify
    stored = dump_task_arguments(old, ("secret", 950), {})
    new = deploy(billing=NOTIFY.replace("order", parameters)).notify
    reason = explain_unrunnable(old, stored)
    if expected:
        assert (reason, new._load_arguments(stored)) == ("", expected)
    else:
        assert ("do not match" in reason, "secret" in reason) == (True, False)


@pytest.mark.parametrize(
    "function",
    [lambda key, a, b, *, c: (a, b, c), lambda key, a, /, b, **c: (a, b, c), lambda key, a, *b, c: (a, b, c)],
)
def test_stored_arguments_are_compatible_with_old_positional_format(function: Any) -> None:
    step = Step[..., Any](function, "pay", 1)
    step.undo(lambda key, result: None)
    old, new = values.dump(([1, 2], {"c": 3}), "", 100), dump_step_arguments(step, (1, 2), {"c": 3})
    args, kwargs = values.load(new)
    assert function("key", *args, **kwargs) == function("key", 1, 2, c=3)
    assert step._digest((1, 2), {"c": 3}) == values._digest(bytes.fromhex(old))
    assert step._is_same_call(old, new)
    assert not step._is_same_call(old, dump_step_arguments(step, (2, 1), {"c": 3}))


@pytest.mark.parametrize(
    ("after", "module"),
    [
        ({"billing": f"import other\n{RECEIPT}{NOTIFY}", "other": RECEIPT}, "billing"),
        ({"billing": f"import papers\n{NOTIFY}", "papers": RECEIPT}, "papers"),
        ({"billing": f"import papers, other\n{NOTIFY}", "papers": RECEIPT, "other": RECEIPT}, None),
        ({"billing": RECEIPT + NOTIFY, "receipts": RECEIPT}, None),
        ({"billing": RECEIPT.replace("id: str", "total: int = 0") + NOTIFY}, None),
    ],
)
def test_moved_class_is_found_unless_ambiguous(deploy: Deploy, after: dict[str, str], module: str | None) -> None:
    old = deploy(billing=f"from receipts import Receipt\n{NOTIFY}", receipts=RECEIPT)
    stored = dump_task_arguments(old.notify, (old.Receipt("ch_1"),), {})
    new = deploy(**after).notify
    if module:
        assert new._load_arguments(stored) == ((sys.modules[module].Receipt("ch_1"),), {})
    else:
        assert "receipts:Receipt does not exist" in explain_unrunnable(old.notify, stored)


@pytest.mark.parametrize(
    "given",
    [
        *({"refused": each} for each in (Exception, (KeyError, OSError), ConnectionError, "KeyError", SystemExit)),
        *({"former_names": each} for each in (None, [1], "a b", "")),
        {"strict_order": "no"},
    ],
)
def test_invalid_option_is_refused(given: dict[str, Any]) -> None:
    with pytest.raises(LocalProtocolError, match=next(iter(given))):
        raftcoord.step(**given)(pay)


def test_step_options_are_stored() -> None:
    step = raftcoord.step(refused=KeyError, strict_order=True, key_lifetime=float("inf"))(pay)
    assert (step._refusals, step._key_lifetime_ms) == ((raftcoord.Refused, KeyError), 3_153_600_000_000)
    assert list(map(decorators.is_strict, (step._source, raftcoord.task(pay)._source, None))) == [True, False, False]


def test_importable_name_contains_no_memory_address() -> None:
    assert values.importable_name(partial(Gateway("").pay, "key")) == f"{__name__}.Gateway.pay"
    assert values.importable_name(Gateway("")) == f"{__name__}.Gateway"


def test_file_under_two_import_names_is_one_program(deploy: Deploy, monkeypatch: pytest.MonkeyPatch) -> None:
    web = deploy(src__billing=RECEIPT + NOTIFY, billing="")
    stored = dump_task_arguments(web.notify, (web.Receipt("ch_1"),), {})
    del sys.modules["src.billing"]
    (link := Path(sys.path[0], "current")).symlink_to("src")
    monkeypatch.setattr(sys, "path", [str(link), *sys.path])  # syspath_prepend would restore the deployed path
    worker = importlib.import_module("billing")
    assert found(web.notify) == worker.notify
    assert worker.notify._load_arguments(stored) == ((worker.Receipt("ch_1"),), {})


def test_job_survives_parameter_rename_with_alias(deploy: Deploy) -> None:
    old = deploy(billing=NOTIFY).notify
    stored = dump_task_arguments(old, (7,), {})
    deploy(billing=NOTIFY.replace("order", "order_id"))
    assert "(key, new=None, old=None)" in explain_unrunnable(old, stored)
    new = deploy(billing=NOTIFY.replace("order", "order_id=None, order=None")).notify
    assert (explain_unrunnable(old, stored), new._load_arguments(stored)) == ("", ((), {"order": 7}))


@pytest.mark.parametrize(
    ("names", "warnings"),
    [
        ("httpx:HTTPError httpx:TimeoutException httpx:ReadError urllib.error:URLError", 1),
        ("requests:RequestException requests:Timeout stripe:StripeError", 1),
        ("httpx:HTTPStatusError httpx:ConnectTimeout urllib.error:HTTPError stripe:CardError", 0),
    ],
)
def test_refused_option_covering_timeout_errors_warns_once(
    names: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    for kind in map(pkgutil.resolve_name, names.split()):
        caplog.clear()
        for _ in range(2):
            raftcoord.step(refused=kind)(pay)
        assert caplog.text.count(f"refused={kind.__name__} includes") == warnings, kind


def test_annotations_can_name_undefined_class() -> None:
    names: dict[str, Any] = {}
    exec(compile("def pay(key, order: Order = 7): return order", "shop.py", "exec", dont_inherit=True), names)
    step: Any = Step(names["pay"], None, 1)
    step.undo(step.lookup(names["pay"]))
    assert step._lookup("key") == 7
    assert result_arguments(names["pay"], 1, always=False) == ([], {})  # as the function of a participant
