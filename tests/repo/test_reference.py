"""The API reference says something of every public name, on pages that need no network.

It is built by scripts/nightly and scripts/docs. tests/repo/test_code_rules.py sees to it in every run that what users
call has a docstring.
"""

from __future__ import annotations

import html
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.browser import CHROMIUM, browser

pytestmark = pytest.mark.nightly

BUILD = Path(__file__).parents[2] / "docs" / "reference" / "build.py"
SAYS_ENOUGH = 3
"""Words in addition to those of the name."""


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("reference")
    done = subprocess.run([sys.executable, BUILD, directory], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return directory


@cache
def entries(page: Path) -> dict[str, str]:
    """Each name on the page, with its text."""
    parts = re.split(r'<(?:section|div) id="([\w.]+)"', page.read_text().partition("<main")[2].partition("<script")[0])
    said = [re.search(r'<div class="docstring">(.*?)</div>', part, re.DOTALL) for part in parts[2::2]]
    texts = (html.unescape(re.sub(r"<[^>]+>", " ", found[1])) if found else "" for found in said)
    return dict(zip(parts[1::2], texts, strict=True))


def bare(page: Path) -> Iterator[str]:
    """Names whose text only repeats them. Constructors and tests may have no text."""
    for name, text in entries(page).items():
        more = set(re.findall(r"\w+", text.lower())) - set(re.findall(r"[a-z]+", name.lower()))
        if len(more) < SAYS_ENOUGH and not re.search(r"\.(__init__$|test_)", name):
            yield f"{page.name}: {name}: {text.strip()}"


@pytest.mark.parametrize("module", tomllib.loads(BUILD.with_name("modules.toml").read_text())["public"])
def test_every_public_name_is_on_its_page(pages: Path, module: str) -> None:
    hooks = tomllib.loads(BUILD.with_name("subjects.toml").read_text())["hooks"]
    public = set(import_module(module).__all__) - set(hooks)
    assert public <= entries(pages / f"{module.replace('.', '/')}.html").keys()


def test_no_text_only_repeats_its_name(pages: Path) -> None:
    found = sorted(pages.rglob("*.html"))
    assert len(found) > 10
    assert [each for page in found for each in bare(page)] == []
    assert not [page for page in found if "ForwardRef" in page.read_text()]


def test_the_synchronous_client_has_the_texts_of_the_asynchronous_one(pages: Path) -> None:
    said = entries(pages / "raftcoord.html")
    assert "seconds (0.001 to 600)" in said["Client.submit"]
    assert not [name for name, text in said.items() if text.strip().startswith("See ")]
    assert 'withclient.lock("order:4711"' in said["Client.lock"].replace(" ", "")
    awaited = [name for name, text in said.items() if re.search(r"\b(async|await) ", text)]
    assert not [name for name in awaited if name.startswith(("Client.", "Attempt.", "Transaction.", "Lock."))]


@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_the_first_page_explains_submit_and_transaction_without_a_network(pages: Path) -> None:
    with browser() as opened:
        page = opened.open(f"file://{pages}/index.html", width=390)
        page.until("location.href.endsWith('raftcoord.html') && document.readyState === 'complete'")
        ways = page.value("[...document.querySelectorAll('.module-info li')].map(way => way.innerText)")
        assert ways[0].startswith("Client.transaction is a with block over your own database connections")
        assert ways[1].startswith("Client.submit sends one request to each service")
        assert page.value("document.documentElement.scrollWidth") == 390
        page.open(f"file://{pages}/raftcoord.html?search=InDoubt")
        page.until("document.querySelector('main').innerText.includes('raftcoord.InDoubt')")
        assert {address.partition(":")[0] for address in page.requests} <= {"file", "data", "about"}
        assert page.errors == []
