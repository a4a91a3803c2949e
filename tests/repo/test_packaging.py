"""The wheel and the source distribution contain every file, and the project's metadata matches the docs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator
from importlib.metadata import metadata
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
COPIED = (
    *(".ci", ".gitignore", "LICENSE", "README.md", "cli", "cluster.yaml", "docs", "pyproject.toml", "raftcoord"),
    *("scripts", "tests"),
)


def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def explained() -> Iterator[tuple[str, str, str]]:
    """The rows of docs/dependencies.md: extra ("" for none), package, licence."""
    rows = re.findall(r"^\| (.*) \|$", (ROOT / "docs" / "dependencies.md").read_text(), re.MULTILINE)
    for cells in (row.split(" | ") for row in rows):
        if cells[0].startswith("`"):
            yield cells[0].strip("`"), cells[1], cells[2]
        elif cells[0] not in ("package", "extra", "---"):
            yield "", cells[0], cells[1]


def licence_of(package: str) -> str:
    """All licence information of an installed package."""
    about = metadata(package)
    said = [each for name in ("License-Expression", "License") for each in about.get_all(name, [])]
    return " ".join([*said, *(each for each in about.get_all("Classifier", []) if each.startswith("License"))])


def test_each_dependency_is_explained_with_its_licence() -> None:
    wanted = {("", requirement) for requirement in project()["project"]["dependencies"]}
    for extra, requirements in project()["project"]["optional-dependencies"].items():
        wanted |= {(extra, requirement) for requirement in requirements if extra != "test"}
    found = list(explained())
    names = {(extra, re.split(r"[^\w-]", requirement)[0]) for extra, requirement in wanted}
    assert {(extra, package) for extra, package, _ in found} == names
    for _, package, licence in found:
        assert licence in licence_of(package), package


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy to build from, because a build leaves files next to the sources."""
    copy = tmp_path_factory.mktemp("sources")
    for name in COPIED:
        subprocess.run(["cp", "-R", str(ROOT / name), str(copy)], check=True)
    return copy


def environment() -> dict[str, str]:
    """This environment without variables that let Python or pip find the sources."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RAFTCOORD"))}


def pip(*arguments: str) -> None:
    command = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments]
    done = subprocess.run(command, env=environment(), cwd="/", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def wheel(sources: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this version."""
    directory = tmp_path_factory.mktemp("wheel")
    pip("wheel", "--no-deps", "--wheel-dir", str(directory), str(sources))
    (built,) = directory.glob("raftcoord-*.whl")
    return built


def test_the_changelog_describes_this_version() -> None:
    newest = re.search(r"^## (\d\S*)$", (ROOT / "docs" / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None
    assert newest[1] == project()["project"]["version"]


@pytest.mark.nightly
def test_the_wheel_has_every_file(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    modules = {str(path.relative_to(ROOT)) for path in (ROOT / "raftcoord").rglob("*.py")}
    modules |= {str(path.relative_to(ROOT / "cli")) for path in (ROOT / "cli").rglob("*.py")}
    assert {name for name in names if name.endswith(".py")} == modules
    assert {"raftcoord/py.typed", "raftcoord_cli/py.typed"} <= names
    assert any(name.endswith("/licenses/LICENSE") for name in names)
    assert {name.partition("/")[0] for name in names if ".dist-info/" not in name} == {"raftcoord", "raftcoord_cli"}


@pytest.mark.nightly
def test_the_source_distribution_has_every_file(sources: Path, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "build", "--sdist", "--outdir", str(tmp_path)]
    done = subprocess.run(command, cwd=sources, env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    (built,) = tmp_path.glob("raftcoord-*.tar.gz")
    with tarfile.open(built) as archive:
        files = [Path(name.partition("/")[2]) for name in archive.getnames()]
    names = {str(path) for file in files for path in (file, *file.parents)}
    tracked = [
        *COPIED,
        "docs/databases.md",
        "scripts/demo",
        "scripts/test",
        "tests/conftest.py",
        "tests/storage/sample_data.py",
    ]
    assert set(tracked) <= names
    here = {str(path.relative_to(ROOT)) for name in ("docs", "scripts") for path in (ROOT / name).iterdir()}
    assert here <= names
    assert not [name for name in names if "__pycache__" in name]
    subprocess.run(["tar", "-xf", str(built), "-C", str(tmp_path)], check=True)
    unpacked = next(path for path in tmp_path.iterdir() if path.is_dir())
    pip("wheel", "--no-deps", "--wheel-dir", str(tmp_path), str(unpacked))
    assert list(tmp_path.glob("raftcoord-*.whl"))


@pytest.mark.nightly
@pytest.mark.parametrize("way", ["wheel", "editable"])
def test_every_installation_has_the_command(way: str, wheel: Path, sources: Path, tmp_path: Path) -> None:
    """Into a virtual environment that borrows the dependencies of this one and sees neither this raftcoord nor its directory."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(tmp_path / "venv")], check=True)
    python = tmp_path / "venv" / "bin" / "python"
    what = [str(wheel)] if way == "wheel" else ["--editable", str(sources)]
    borrow_dependencies(python)
    pip("--python", str(python), "install", "--no-deps", *what)

    program = "import raftcoord.config, raftcoord_cli.main"
    for command, expected in (
        ([str(python), "-c", program], ""),
        ([str(tmp_path / "venv" / "bin" / "raftcoord"), "--version"], f"raftcoord {project()['project']['version']}"),
    ):
        done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout.strip()) == (0, expected), done.stderr


def borrow_dependencies(python: Path) -> None:
    """Link this environment's packages into the new one, except those of raftcoord."""
    show = "import sysconfig; print(sysconfig.get_path('purelib'))"
    here, there = (
        Path(subprocess.run([which, "-c", show], capture_output=True, text=True, check=True).stdout.strip())
        for which in (sys.executable, str(python))
    )
    for entry in here.iterdir():
        if "raftcoord" not in entry.name and not (there / entry.name).exists():
            (there / entry.name).symlink_to(entry)


def test_a_released_readme_links_to_the_repository(tmp_path: Path) -> None:
    for name in ("README.md", "pyproject.toml"):
        (tmp_path / name).write_bytes((ROOT / name).read_bytes())
    address = "https://git.example/team/raftcoord"
    subprocess.run([sys.executable, ROOT / ".ci" / "published.py", tmp_path, f"{address}.git", "1.2"], check=True)

    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    links = re.findall(r"\]\(([^)]+)\)", readme)
    assert len(links) > 20
    assert not [link for link in links if not link.startswith(("https://", "#"))]
    assert f"]({address}/blob/v1.2/docs/quickstart.md)" in readme
    assert f"]({address}/raw/v1.2/docs/pictures/dashboard.png)" in readme
    assert (
        tomllib.loads((tmp_path / "pyproject.toml").read_text(encoding="utf-8"))["project"]["urls"]["Repository"]
        == address
    )
