"""The manual teaches one spelling for each job, and docs/reference/spellings.md has the real defaults of the others."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

import raftcoord.django
import raftcoord.fastapi
import raftcoord.flask
from raftcoord import Client, transactional
from raftcoord.client.admin import Admin
from raftcoord.client.transport.deadlines import ATTEMPTS
from raftcoord.integrations import django as older_django
from raftcoord.integrations import zope
from raftcoord.integrations.django_requests import AtomicRequests
from raftcoord.integrations.sqlalchemy import Session
from tests.support.pages import API_PAGES, GENERATED, PAGES
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PAGE = DOCS / "reference" / "spellings.md"

WAYS: dict[str, Callable[..., Any]] = {
    "`client.run`": Client.run,
    "`@transactional`": transactional,
    "`session.run`": Session.run,
    "Django's `@atomic`": raftcoord.django.atomic,
    "FastAPI's `@atomic`": raftcoord.fastapi.atomic,
    "Flask's `@atomic`": raftcoord.flask.Raftcoord.atomic,
    "`with client.transaction()`": Client.transaction,
    "`session.commit`": Session.__init__,
    "`with atomic()`": raftcoord.django.atomic,
    "`integrations.django.atomic`": older_django.atomic,
    "`zope.join`": zope.join,
    "`AtomicRequests`": AtomicRequests,
    "`session.run_joined`": Session.run_joined,
    **{f"`client.{name}`": getattr(Client, name) for name in ("submit", "submit_many", "saga", "decide")},
}
"""The function that takes each spelling's options."""

ADMIN_METHODS = "|".join(name for name in dir(Admin) if not name.startswith("_"))
PARTICIPANT_PAGES = r"participants?\b|redis|mongodb|saga|inventory"
OWN_PAGES = {
    r"\.from_(config|addresses)\(|\bClient\(Async": "",
    r"@(raftcoord\.)?transactional\b": r"api/transactions.md#transactional",
    r"\.(decide|complete)\(": r"reference/outcomes|votes.py",
    r"\.transaction\([^)]*\) as ": r"guides/databases|reference/(transactions|testing)|#Client.transaction",
    r"\bsessions(\(\))?\.begin\(": r"reference/(fastapi|sqlalchemy)",
    r"integrations\.django": r"older-django",
    r"\bRemoteStep\b": r"saga|(reference|api)/participants|operations/",
    r"\bSqliteParticipant\b|\bWorker\(|core\.participant": r"custom-participant|reference/participants",
    r"\bVoteNo\b": rf"{PARTICIPANT_PAGES}|^README|submit|reference/errors|operations/|api.md#Python API",
    rf"\bclient\.({ADMIN_METHODS})\(": "",
}
"""A pattern for each other spelling, with a pattern for the places whose subject it is."""


def rows(heading: str) -> list[list[str]]:
    section = PAGE.read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n#")[0]
    return [row.split(" | ") for row in re.findall(r"^\| (.*) \|$", section, re.MULTILINE)[2:]]


def test_table_of_defaults_matches_signatures() -> None:
    documented = {
        name: [timeout.partition(",")[0], attempts, key.partition(",")[0]]
        for names, timeout, attempts, key, _ in rows("Defaults")
        for name in names.split(", ")
    }
    actual = {}
    for name, function in WAYS.items():
        defaults = {key: each.default for key, each in inspect.signature(function).parameters.items()}
        if name == "`with atomic()`":  # only the decorator accepts these
            del defaults["attempts"], defaults["key"]
        timeout = f"{defaults['timeout']:g}" if "timeout" in defaults else "the session's"
        attempts = defaults.get("attempts", "\N{EN DASH}")
        if attempts is None:
            attempts = f"1, or {ATTEMPTS} with a key"
        actual[name] = [timeout, str(attempts), "yes" if "key" in defaults else "no"]
    assert documented == actual
    assert {re.sub(r"\]\(.*|[\[*]", "", name) for name, _ in rows("Run a transaction")} == set(WAYS)


@cache
def places() -> list[tuple[str, str]]:
    """Return the name and text of each page and example, and of each public docstring in the API reference."""
    examples, found = DOCS / "examples", []
    for path in (*PAGES, *GENERATED, *examples.rglob("*.py"), examples / "run"):
        name, text = path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")
        if path in API_PAGES or path.name == "api.md":
            for section in re.split(r"^#+ ", text, flags=re.MULTILINE)[1:]:
                found.append((f"{name}#{section.splitlines()[0].strip('`')}", section))
        elif path != PAGE and not re.search("CHANGELOG|internals/|upgrade|performance", name):
            found.append((name, text))
    return found


@pytest.mark.parametrize("spelling", OWN_PAGES)
def test_other_spelling_appears_only_on_its_own_pages(spelling: str) -> None:
    found = [name for name, text in places() if re.search(spelling, text)]
    assert [name for name in found if not (OWN_PAGES[spelling] and re.search(OWN_PAGES[spelling], name))] == []
