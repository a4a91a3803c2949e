"""The wheel and the source distribution are complete and can be installed, and the metadata matches the docs."""

import os
import re
import secrets
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib.metadata import metadata
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tests.support.pages import MANUAL

ROOT = Path(__file__).parents[2]
SOURCES = (".ci", ".github", "cli", "docs", "raftcoord", "scripts", "tests")
TOP_FILES = (".gitignore", "LICENSE", "README.md", "cluster.yaml", "pyproject.toml")
GIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
TOKEN = secrets.token_hex()
"""A random value, because the source distribution contains this file."""


def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def licence_of(package: str) -> str:
    """All licence information of an installed package."""
    about = metadata(package)
    said = [each for name in ("License-Expression", "License") for each in about.get_all(name, [])]
    return " ".join([*said, *(each for each in about.get_all("Classifier", []) if each.startswith("License"))])


def test_manual_names_every_extra_and_licence() -> None:
    about = project()["project"]
    extras = about["optional-dependencies"]
    assert [name for name in extras if f"`{name}`" not in MANUAL] == []
    packages = {Requirement(each).name for group in (about["dependencies"], *extras.values()) for each in group}
    assert {each for each in packages if not re.search(r"\b(MIT|BSD|Apache)\b", licence_of(each))} == {"psycopg"}


def requirements() -> list[Requirement]:
    """The dependencies of the package, its extras and its dependency groups."""
    about = project()["project"]
    groups = [about["dependencies"], *about["optional-dependencies"].values(), *project()["dependency-groups"].values()]
    return [Requirement(each) for group in groups for each in group if isinstance(each, str)]


def test_only_known_breaks_are_capped() -> None:
    capped = {each.name for each in requirements() for bound in each.specifier if bound.operator not in (">=", "!=")}
    assert capped == {"pysyncobj", "mkdocs"}


def test_lock_file_has_an_allowed_version_of_every_dependency() -> None:
    pins = re.findall(r"^(\S+)==(\S+)", (ROOT / "scripts" / "constraints.txt").read_text(), re.MULTILINE)
    stale = []
    for each in requirements():
        versions = [version for name, version in pins if name == canonicalize_name(each.name)]
        if not versions or not all(version in each.specifier for version in versions):
            stale.append(str(each))
    assert not stale, "run `scripts/versions lock`"


def test_installed_dependencies_accept_this_python() -> None:
    """uv ignores a package's upper limit, but pip would refuse the whole installation."""
    for each in requirements():
        if not each.marker or each.marker.evaluate():
            accepted = SpecifierSet(metadata(each.name).get("Requires-Python", ""))
            assert "{}.{}.{}".format(*sys.version_info) in accepted, each.name


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command without the variables that let Python find this checkout, and return its output."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RAFTCOORD", "GIT_"))}
    done = subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the files of this checkout, including uncommitted changes."""
    copy = tmp_path_factory.mktemp("sources")
    run("cp", "-R", *SOURCES, *TOP_FILES, copy, cwd=ROOT)
    for arguments in (["init"], ["add", "."], ["commit", "--message", "Add the sources"]):
        run(*GIT, *arguments, cwd=copy)
    return copy


@pytest.fixture(scope="module")
def dist(sources: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the source distribution, and the wheel that was built from it."""
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--outdir", directory, cwd=sources)
    return directory


def tracked(sources: Path, *paths: str) -> set[str]:
    return set(run("git", "ls-files", *paths, cwd=sources).splitlines())


def test_changelog_begins_with_this_version_or_unreleased_changes() -> None:
    newest = re.search(r"^## (.*)", (ROOT / "docs" / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None
    assert newest[1] in ("Unreleased", project()["project"]["version"])


@pytest.mark.nightly
def test_wheel_has_every_file(sources: Path, dist: Path) -> None:
    with zipfile.ZipFile(next(dist.glob("*.whl"))) as wheel:
        names = set(wheel.namelist())
    packages = {name.removeprefix("cli/") for name in tracked(sources, "raftcoord", "cli")}
    assert {name for name in names if ".dist-info/" not in name} == packages
    assert {"raftcoord/py.typed", "raftcoord_cli/py.typed", "raftcoord/node/http/page/dashboard.html"} <= names
    assert any(name.endswith("/licenses/LICENSE") for name in names)


@pytest.mark.nightly
def test_source_distribution_has_every_file(sources: Path, dist: Path) -> None:
    with tarfile.open(next(dist.glob("*.tar.gz"))) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert names == {*tracked(sources), "PKG-INFO"}


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.parametrize("way", ["wheel", "sdist", "git", "editable"])
def test_fresh_installation_runs_the_demo(way: str, sources: Path, dist: Path, tmp_path: Path) -> None:
    """Needs a package index, because the new environment gets its own dependencies."""
    what: dict[str, list[str | Path]] = {
        "wheel": [*dist.glob("*.whl")],
        "sdist": [*dist.glob("*.tar.gz")],
        "git": [f"git+{sources.as_uri()}"],
        "editable": ["--editable", sources],
    }
    programs = tmp_path / "venv" / "bin"
    run(sys.executable, "-m", "venv", "venv", cwd=tmp_path)
    run(programs / "pip", "install", "--quiet", "--disable-pip-version-check", *what[way], cwd=tmp_path)

    found = run(programs / "python", "-c", "import raftcoord; print(raftcoord.__file__)", cwd=tmp_path)
    assert Path(found.strip()).is_relative_to(sources if way == "editable" else tmp_path)
    assert run(programs / "raftcoord", "--version", cwd=tmp_path).split()[1] == project()["project"]["version"]
    run(programs / "raftcoord", "demo", cwd=tmp_path)  # exit code 0: every promise held


def test_released_readme_links_to_the_repository(tmp_path: Path) -> None:
    for name in ("README.md", "pyproject.toml"):
        (tmp_path / name).write_bytes((ROOT / name).read_bytes())
    address = "https://git.example/team/raftcoord"
    subprocess.run(
        [sys.executable, ROOT / "scripts" / "link_release.py", tmp_path, f"{address}.git", "1.2"], check=True
    )

    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    links = re.findall(r"\]\(([^)]+)\)", readme)
    assert not [link for link in links if not link.startswith(("https://", "#"))]
    for link in re.findall(r"\]\((docs/[^)]+)\)", (ROOT / "README.md").read_text(encoding="utf-8")):
        assert f"{address}/{'raw' if link.endswith(('.png', '.svg')) else 'blob'}/v1.2/{link}" in links
    assert links
    assert (
        tomllib.loads((tmp_path / "pyproject.toml").read_text(encoding="utf-8"))["project"]["urls"]["Repository"]
        == address
    )


@pytest.mark.parametrize("address", ["https://git.example/team/raftcoord", ""])
def test_released_readme_installs_the_package_by_name(address: str, tmp_path: Path) -> None:
    run("cp", "README.md", "pyproject.toml", tmp_path, cwd=ROOT)
    run(sys.executable, "scripts/link_release.py", tmp_path, address, "1.2", cwd=ROOT)
    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    assert re.findall(r"pip install [^`\n]+", readme) == ["pip install 'raftcoord[fast,http]'"]
    assert not re.search("from (a|the) clone|in the clone", readme)


@pytest.mark.nightly
def test_release_script_does_not_advise_publishing_dead_links(sources: Path, tmp_path: Path) -> None:
    run(*GIT, "clone", sources, ".", cwd=tmp_path)  # its origin is a local path
    printed = run("bash", "-c", f"PYTHON={sys.executable} scripts/release 2>&1", cwd=tmp_path)
    assert "RAFTCOORD_REPOSITORY" in printed
    assert "git tag" not in printed


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        ("https://builder:{}@git.example/team/raftcoord.git", "git.example"),
        ("https://{}@git.example/team/raftcoord/", "git.example"),
        ("https://builder@example.org:{}@git.example:8443/team/raftcoord.git", "git.example:8443"),
        ("https://git.example/team/raftcoord.git?token={}", "git.example"),
        ("ssh://git@git.example:2222/team/raftcoord.git", "git.example"),
        ("git@git.example:team/raftcoord.git", "git.example"),
    ],
)
def test_released_links_use_web_address_without_credentials(origin: str, host: str, tmp_path: Path) -> None:
    run("cp", "README.md", "pyproject.toml", tmp_path, cwd=ROOT)
    run(sys.executable, "scripts/link_release.py", tmp_path, origin.format(TOKEN), "1.2", cwd=ROOT)
    for name in ("README.md", "pyproject.toml"):
        text = (tmp_path / name).read_text(encoding="utf-8")
        assert text.count(TOKEN) == 0
        assert f"https://{host}/team/raftcoord/blob/v1.2/" in text


@pytest.mark.nightly
def test_release_script_builds_packages_without_token_of_origin(sources: Path, tmp_path: Path) -> None:
    """Follows the release steps for a patch release. Needs a package index, but does not connect to the origin."""
    version = "12.10.1"
    run(*GIT, "clone", sources, ".", cwd=tmp_path)
    run(*GIT, "remote", "set-url", "origin", f"https://builder:{TOKEN}@git.example/team/raftcoord.git", cwd=tmp_path)
    run("sed", "-i", f's/^version = .*/version = "{version}"/', "pyproject.toml", cwd=tmp_path)
    (tmp_path / "docs" / "CHANGELOG.md").write_text(f"## {version}\n")
    release = ("env", f"PYTHON={sys.executable}", "scripts/release")
    with pytest.raises(AssertionError, match="commit them, and run this script again"):
        run(*release, cwd=tmp_path)
    run(*GIT, "commit", "--all", "--message", "Set the version", cwd=tmp_path)
    assert TOKEN not in run(*release, cwd=tmp_path)

    built = tmp_path / "dist"
    name = f"raftcoord-{version}"
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=built).splitlines()
    files = {line.partition(":")[0] for line in checked}
    assert files == {f"{name}-py3-none-any.whl", f"{name}.tar.gz", f"{name}.cdx.json"}
    run("tar", "-xf", f"{name}.tar.gz", cwd=built)
    with zipfile.ZipFile(built / f"{name}-py3-none-any.whl") as wheel:
        wheel.extractall(built)
    assert [path for path in built.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()] == []
    about = (built / f"{name}.dist-info" / "METADATA").read_text(encoding="utf-8")
    assert f"https://git.example/team/raftcoord/blob/v{version}/docs/README.md" in about
