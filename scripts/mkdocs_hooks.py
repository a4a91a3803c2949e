"""Adapts the repository's Markdown to MkDocs, so that the same files work in both places.

The README becomes the home page, and docs/README.md becomes the navigation. Each linked source file gets a page.
"""

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
README, DOCS = ROOT / "README.md", ROOT / "docs"
INDEX = DOCS / "README.md"

_LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
_LABELLED_FENCE = re.compile(r"^( *```\w+) .+$", re.MULTILINE)
"""A code fence with a label by which tests find it. Python-Markdown does not accept these."""
_LANGUAGES = {".mjs": "js", ".yml": "yaml", ".service": "ini"}
_CHANGELOG = "CHANGELOG.md"
"""The search leaves out this page, because it would rank it above the current instructions."""
_README_BOOST = 3
"""Ranks the README's "Install and run" above the other headings that have this word."""


def on_config(config: MkDocsConfig) -> None:
    def entry(title: str, page: str) -> dict[str, Any]:
        children = [_site_path(each) for each in sorted((DOCS / page).with_suffix("").glob("*.md"))]
        return {title: [{"Overview": page}, *children] if children else _site_path((DOCS / page).resolve())}

    config.nav = []
    for section in INDEX.read_text(encoding="utf-8").split("\n## ")[1:]:
        title, _, links = section.partition("\n")
        config.nav.append({title: [entry(*each) for each in re.findall(r"^- \[(.*?)\]\((.*?)\)", links, re.MULTILINE)]})
    config.nav.append({"All pages": _site_path(INDEX)})


def on_files(files: Files, config: MkDocsConfig) -> None:
    pending = [README, INDEX, *(DOCS / each.src_uri for each in files.documentation_pages())]
    seen = set()
    while pending:
        path = pending.pop()
        if path in seen or not path.is_file():  # MkDocs reports the broken link
            continue
        seen.add(path)
        if path.suffix == ".md":
            pending += [(path.parent / link).resolve() for link in _LINK.findall(path.read_text(encoding="utf-8"))]
        if _site_path(path) not in files.src_uris:
            files.append(File.generated(config, _site_path(path), content=_generate_page(path)))


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    if page.file.src_uri == _CHANGELOG:
        page.meta["search"] = {"exclude": True}
    elif page.file.src_uri == _site_path(README):
        page.meta["search"] = {"boost": _README_BOOST}
    return markdown if page.file.generated_by else _adapt(markdown, DOCS / page.file.src_uri)


def _generate_page(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return _adapt(text, path)
    language = _LANGUAGES.get(path.suffix, path.suffix[1:])
    return f"---\nsearch: {{exclude: true}}\n---\n# `{path.relative_to(ROOT)}`\n\n````{language}\n{text}\n````\n"


def _adapt(markdown: str, path: Path) -> str:
    def relocate(link: re.Match[str]) -> str:
        target = (path.parent / link[0]).resolve()
        return (
            posixpath.relpath(_site_path(target), posixpath.dirname(_site_path(path))) if target.is_file() else link[0]
        )

    return _LINK.sub(relocate, _LABELLED_FENCE.sub(r"\1", markdown))


def _site_path(path: Path) -> str:
    if path == README:
        return "index.md"
    if path == INDEX:
        return "contents.md"
    if path.is_relative_to(DOCS) and path.suffix in (".md", ".png", ".svg"):
        return path.relative_to(DOCS).as_posix()
    name = path.relative_to(ROOT).as_posix().removeprefix(".")  # MkDocs omits hidden directories, such as .github
    return f"source/{name.removesuffix('.md')}.md"
