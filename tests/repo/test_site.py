"""The manual builds as one site, without broken links or requests to other hosts."""

import json
import re
import shutil
import subprocess
import sys
import threading
import tomllib
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.browser import CHROMIUM, browser
from tests.support.pages import API_PAGES, GENERATED, INDEX, PAGES, README
from tests.support.paths import ROOT


def build(root: Path, site: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "-f", root / "scripts" / "mkdocs.yml", "-d", site]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    done = build(ROOT, tmp_path)
    assert done.returncode == 0, done.stderr
    return tmp_path


@pytest.mark.slow("it builds the site")
def test_site_renders_every_page(site: Path) -> None:
    for page in {*PAGES, *GENERATED} - {README, INDEX}:
        name = page.relative_to(ROOT / "docs").with_suffix(".html").as_posix().replace("README", "index")
        paragraphs = re.findall(r"<p>(.*?)</p>", (site / name).read_text(encoding="utf-8"), re.DOTALL)
        assert not [each for each in paragraphs if re.search(r"```|\| --- |\n(- |\d+\. )", each)], name
    assert re.search(r'href="guides/[\w-]+\.html"', (site / "contents.html").read_text(encoding="utf-8"))
    assert [each.name for each in (site / "examples").iterdir()] == ["index.html"]


@pytest.mark.slow("it builds the site")
def test_search_leaves_out_changelog(site: Path) -> None:
    index = json.loads((site / "search" / "search_index.json").read_text(encoding="utf-8"))
    searched = {entry["location"].partition("#")[0] for entry in index["docs"]}
    manual = {page.relative_to(ROOT / "docs").with_suffix(".html").as_posix() for page in PAGES if page != README}
    left_out = {name for name in manual - searched if "README" not in name}
    assert left_out == {"CHANGELOG.html"}


@pytest.mark.nightly
@pytest.mark.parametrize("link", ["docs/missing.md", "docs/page.md#missing", "missing.py"])
def test_broken_link_fails_the_build(link: str, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "page.md").write_text("# Page\n")
    (tmp_path / "docs" / "README.md").write_text("# All pages\n\n## Read\n\n- [Page](page.md)\n")
    (tmp_path / "README.md").write_text(f"[link]({link})\n")
    done = build(tmp_path, tmp_path / "site")
    assert done.returncode == 1
    assert re.search("WARNING.*missing", done.stderr)


@pytest.mark.nightly
def test_every_public_name_has_a_description() -> None:
    modules = tomllib.loads((ROOT / "scripts" / "modules.toml").read_text())["public"]
    hooks = tomllib.loads((ROOT / "scripts" / "subjects.toml").read_text())["hooks"]
    text = re.sub(r"```.*?```", "", "".join(page.read_text(encoding="utf-8") for page in API_PAGES), flags=re.DOTALL)
    entries = re.findall(r"^####? `?([\w.]+)`?\n(.*?)(?=^#|\Z)", text, re.MULTILINE | re.DOTALL)
    assert {name for each in modules for name in import_module(each).__all__} - set(hooks) <= dict(entries).keys()
    assert [name for name, body in entries if len(body.split()) < 2 and not name.endswith("__init__")] == []


@pytest.fixture
def address(site: Path) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the site's layout needs Chromium")
@pytest.mark.parametrize("width", [1280, 1920])
def test_examples_fit_the_column(address: str, width: int) -> None:
    guides = [f"guides/{page.stem}.html" for page in PAGES if page.parent.name == "guides"]
    scrolled = "[...document.querySelectorAll('pre > code')].filter(code => code.scrollWidth > code.clientWidth).length"
    with browser() as opened:
        assert [page for page in ["index.html", *guides] if opened.open(address + page, width).value(scrolled)] == []


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the site's search needs Chromium")
def test_site_is_searchable_and_fits_a_phone(address: str) -> None:
    with_picture = next(page for page in PAGES if page.parent.name == "guides" and "![" in page.read_text())
    with browser() as opened:
        page = opened.open(f"{address}guides/{with_picture.stem}.html", width=390)
        page.until("document.images.length > 0 && [...document.images].every(image => image.naturalWidth)")
        assert page.value("document.documentElement.scrollWidth") <= 390
        page.open(f"{address}?q=appendfsync")
        page.until("!!document.querySelector('.md-search-result a[href*=\"redis\"]')")
        assert [each for each in page.requests if not each.startswith((address, "data:", "about:"))] == []
        assert page.errors == []


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="NOT TESTED: the site's search needs Chromium")
def test_search_for_install_finds_the_readme_first(address: str) -> None:
    first_result = "document.querySelector('.md-search-result__item a')?.pathname"
    with browser() as opened:
        page = opened.open(f"{address}?q=install")
        page.until(first_result)
        assert page.value(first_result) == "/index.html"
