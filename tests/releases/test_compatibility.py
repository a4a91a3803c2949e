"""Programs, commands and data of the released commits 4e3fdea and 2ead508 keep working.

``surface.json`` lists what programs could use in each of them: public names with their parameters, commands with their options.
Nothing may be taken out of it. A release adds its own: ``python tests/releases/test_compatibility.py REVISION``.
"""

from __future__ import annotations

import copy
import enum
import importlib
import inspect
import json
import subprocess
import sys
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from support.until import until

from raftcoord import Client, State
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord_cli.main import main

RECORDED = Path(__file__).with_name("surface.json")
MODULES = (
    "raftcoord",
    "raftcoord.errors",
    "raftcoord.participants",
    "raftcoord.participants.conformance",
    "raftcoord.sim",
    "raftcoord.testing",
    "raftcoord.outbox",
    "raftcoord.integrations.sqlalchemy",
    "raftcoord.integrations.django",
    "raftcoord.integrations.http",
    "raftcoord.integrations.zope",
)


def surface() -> dict[str, dict[str, str]]:
    """What this release offers: for each name its parameters, for each command its options, with spaces between them."""
    found = {"names": _names(), "commands": _commands()}
    return {kind: {name: " ".join(given) for name, given in each} for kind, each in found.items()}


def _names() -> Iterator[tuple[str, list[str]]]:
    for module_name in MODULES:
        try:
            module = importlib.import_module(module_name)
        except ImportError:  # 4e3fdea did not have all of them
            continue
        own = [name for name, found in vars(module).items() if getattr(found, "__module__", "") == module_name]
        for name in sorted(getattr(module, "__all__", None) or [name for name in own if not name.startswith("_")]):
            found = getattr(module, name)
            yield f"{module_name}:{name}", _parameters(found)
            if inspect.isclass(found):
                for method in sorted(dir(found)):
                    if not method.startswith("_") and inspect.isroutine(inspect.getattr_static(found, method)):
                        yield f"{module_name}:{name}.{method}", _parameters(getattr(found, method))


def _parameters(found: Any) -> list[str]:
    """Those that a caller can name."""
    try:
        given = inspect.signature(found).parameters.values()
    except (TypeError, ValueError):
        return []
    named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [each.name for each in given if each.kind in named and each.name != "self"]


def _commands() -> Iterator[tuple[str, list[str]]]:
    main = importlib.import_module("raftcoord_cli.main").main

    def below(command: click.Command, path: str) -> Iterator[tuple[str, list[str]]]:
        options = [option for each in command.params for option in each.opts if option.startswith("-")]
        yield path, sorted(options)
        if isinstance(command, click.Group):
            context = click.Context(command, info_name=path)
            for name in command.list_commands(context):
                found = command.get_command(context, name)
                assert found is not None
                yield from below(found, f"{path} {name}".strip())

    yield from below(main, "")


BEFORE: dict[str, dict[str, dict[str, str]]] = json.loads(RECORDED.read_text()) if RECORDED.exists() else {}


@pytest.mark.parametrize("release", BEFORE)
def test_every_public_name_is_still_there_with_its_parameters(release: str) -> None:
    lost = {}
    for name, given in BEFORE[release]["names"].items():
        module, _, path = name.partition(":")
        try:
            found = attrgetter(path)(importlib.import_module(module))
        except (ImportError, AttributeError):
            lost[name] = "the name is gone: keep it, as another name of what has taken its place"
            continue
        if isinstance(found, enum.EnumType):  # its parameters are those of Python, and differ between its versions
            continue
        if gone := set(given.split()) - set(_parameters(found)):
            lost[name] = f"programs name these parameters: {', '.join(gone)}"
    assert not lost


@pytest.mark.parametrize("release", BEFORE)
def test_every_command_is_still_there_with_its_options(release: str) -> None:
    now = surface()["commands"]
    before = BEFORE[release]["commands"]
    lost = {name: set(given.split()) - set(now.get(name, "").split()) for name, given in before.items()}
    assert not {name: gone for name, gone in lost.items() if gone or name not in now}


def test_a_vote_can_be_taken_apart_as_a_pair() -> None:
    from raftcoord import Vote, VoteKind

    kind, reason = Vote.no("sold out")
    assert (kind, reason) == (VoteKind.NO, "sold out")
    vote = Vote.yes({"number": 1})
    assert copy.copy(vote) == copy.deepcopy(vote) == vote
    assert copy.copy(vote).result == {"number": 1}


def test_a_simulation_can_be_traced() -> None:
    from raftcoord.sim.simulation import Settings, Simulation

    settings = Settings(duration_s=0.5, databases=0.0, kinds=())
    assert Simulation(1, settings, trace=True).run().timeline
    assert not Simulation(1, settings).run().timeline


@pytest.mark.cluster
@pytest.mark.parametrize("release", BEFORE)
def test_data_that_a_release_has_stored_opens_whole(release: str, tmp_path: Path) -> None:
    """A node, the file of a participant and a backup, after one transaction was committed and one aborted."""
    subprocess.run(["tar", "-xzf", RECORDED.with_name(f"data-of-{release}.tar.gz"), "-C", tmp_path], check=True)
    committed, aborted = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("committed", "aborted"))
    config = write_local_config(tmp_path, nodes=1, cluster="shop")
    cluster = LocalCluster(config, throwaway=True)
    cluster.start_all()
    try:
        with Client.from_config(config) as client:
            answer = until(lambda: client.status(committed["txid"]), "a leader")
            assert answer.state is State.COMMITTED
            answer = client.status(aborted["txid"])
            assert (answer.state, answer.reason) == (State.ABORTED, aborted["reason"])
    finally:
        cluster.stop_all()
    bank = SqliteParticipant(tmp_path / "bank-a.db")
    assert bank.balances() == {"alice": 90}
    bank.close()
    if (tmp_path / "ledger.backup").exists():
        done = CliRunner().invoke(main, ["restore", "--check", str(tmp_path / "ledger.backup"), "-c", str(config.path)])
        assert done.exit_code == 0, done.output


if __name__ == "__main__":
    recorded = json.loads(RECORDED.read_text()) if RECORDED.exists() else {}
    recorded[sys.argv[1]] = surface()
    RECORDED.write_text(json.dumps(recorded, indent=1, sort_keys=True) + "\n")
