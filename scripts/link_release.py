"""Adapts a release's README and pyproject.toml to a package index.

    python scripts/link_release.py SOURCES ADDRESS VERSION

A package index shows the README without the other files, so its links and pictures need absolute URLs, and its
installation command must name the package. If ADDRESS is empty, the links stay as they are.
"""

import re
import sys
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

LINK = re.compile(r"(!?)(\[[^\]]*\])\((?![a-z]+:|#)([^)]+)\)")
INSTALL_FROM_INDEX = {
    "Install raftcoord from a clone:": "Install raftcoord:",
    "pip install '.[fast,http]'": "pip install 'raftcoord[fast,http]'",
    "the tests in the clone:": "the tests in a clone of the repository:",
}
"""The README's phrases that assume a clone, with their replacements."""


def web_address(repository: str) -> str:
    """Return the web address for a git URL. It omits the user, password and query, which may hold an access token."""
    url = urlsplit(re.sub(r"^git@([^/:]+):/?", r"ssh://\1/", repository))
    scheme = url.scheme
    host = url.netloc.rpartition("@")[2]
    if scheme == "ssh":
        scheme = "https"
        host = re.sub(r":\d+$", "", host)  # the web server does not use the SSH port
    path = url.path.removesuffix("/").removesuffix(".git")
    return urlunsplit((scheme, host, path, "", ""))


def with_absolute_links(readme: str, address: str, version: str) -> str:
    """Return the README with links to this version's files."""

    def make_absolute(link: re.Match[str]) -> str:
        picture, text, path = link.groups()
        return f"{picture}{text}({address}/{'raw' if picture else 'blob'}/v{version}/{path})"

    return LINK.sub(make_absolute, readme)


def urls(address: str, version: str) -> str:
    """Return the pyproject.toml table that a package index shows as links."""
    files = f"{address}/blob/v{version}"
    return f"""
[project.urls]
Repository = "{address}"
Documentation = "{files}/docs/README.md"
Changelog = "{files}/docs/CHANGELOG.md"
Issues = "{address}/issues"
"""


def main(sources: Path, address: str, version: str) -> None:
    readme, project = sources / "README.md", sources / "pyproject.toml"
    text = readme.read_text(encoding="utf-8")
    for phrase, replacement in INSTALL_FROM_INDEX.items():
        text = text.replace(phrase, replacement)
    if address:
        text = with_absolute_links(text, address, version)
        project.write_text(project.read_text(encoding="utf-8") + urls(address, version), encoding="utf-8")
    readme.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]), web_address(sys.argv[2]), sys.argv[3])
