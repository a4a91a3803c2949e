"""scripts/environment installs packages with uv if possible, and with pip otherwise."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT, quoted

PIP = """#!/bin/sh
case "$*" in
    "-m pip config list") echo "{settings}" ;;
    *" --only-binary :all: uv") echo "pip installs uv"; {install_uv} ;;
    *) echo "pip installs ${{@: -1}}" ;;
esac
"""
UV = """#!/bin/sh
echo "uv installs ${{@: -1}}"; exit {code}
"""


def program(path: Path, text: str) -> None:
    """Write an executable program."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text.replace("#!/bin/sh", "#!/bin/bash"))
    path.chmod(0o755)


@pytest.mark.parametrize(("version", "is_taken"), [((3, 15, 0), False), ((3, 15, 1), True), ((3, 99, 0), True)])
def test_unsupported_python_is_skipped(tmp_path: Path, version: tuple[int, int, int], is_taken: bool) -> None:
    python = tmp_path / "python"
    program(python, f'#!/bin/sh\nexec {quoted(sys.executable)} -c "import sys; sys.version_info = {version}; $2"\n')
    done = subprocess.run(
        ["bash", "-euc", f". {quoted(ROOT)}/scripts/environment; find_python; echo $python"],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHON": str(python)},
    )
    assert done.stdout.strip() == (str(python) if is_taken else "")
    assert ("Python 3.15.1 or later is needed" in done.stderr) is not is_taken
    allowed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"]
    assert allowed == ">=3.15.1"


@pytest.mark.parametrize(
    ("settings", "uv", "installed"),
    [
        ("", 0, ["pip installs uv", "uv installs this"]),
        ("", 1, ["pip installs uv", "uv installs this", "pip installs this"]),
        ("", None, ["pip installs uv", "pip installs this"]),
        ("global.index-url='https://packages.example'", 0, ["pip installs this"]),
        (":env:.proxy='http://proxy.example'", 0, ["pip installs this"]),
    ],
    ids=["uv", "uv fails", "uv cannot be installed", "an own index", "a proxy"],
)
def test_packages_are_installed_with_and_without_uv(
    tmp_path: Path, settings: str, uv: int | None, installed: list[str]
) -> None:
    program(tmp_path / "uv", UV.format(code=uv))
    install_uv = f"mv {tmp_path}/uv {tmp_path}/venv/bin/uv" if uv is not None else "exit 1"
    program(tmp_path / "venv/bin/python", PIP.format(settings=settings, install_uv=install_uv))
    (tmp_path / "bin").mkdir()  # without a uv of this machine
    for name in ("dirname", "grep", "mv"):
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    done = subprocess.run(
        [str(shutil.which("bash")), "-euc", f". {quoted(ROOT)}/scripts/environment; install_packages this"],
        capture_output=True,
        text=True,
        check=True,
        env={"RAFTCOORD_VENV": str(tmp_path / "venv"), "PATH": str(tmp_path / "bin")},
    )
    assert done.stdout.splitlines() == installed


INSTALLER = """#!/bin/sh
while [ "$1" != --prefix ] && [ "$1" != --install-dir ]; do shift; done
mkdir -p "$2/{folder}" && ln -s {python} "$2/{folder}/python3.14"
"""


@pytest.mark.parametrize(
    ("working", "found"),
    [
        (["python3.14", "micromamba", "uv"], "bin/python3.14"),
        (["micromamba", "uv"], "venv/python-3.14/bin/python3.14"),
        (["uv"], "venv/python-3.14/cpython/bin/python3.14"),
        ([], "none"),
    ],
    ids=["on PATH", "conda-forge", "uv", "nowhere"],
)
def test_missing_python_is_installed(tmp_path: Path, working: list[str], found: str) -> None:
    programs = {
        "python3.14": "#!/bin/sh\n",
        "micromamba": INSTALLER.format(folder="bin", python=quoted(sys.executable)),
        "uv": INSTALLER.format(folder="cpython/bin", python=quoted(sys.executable)),
    }
    for name, text in programs.items():
        program(tmp_path / "bin" / name, text if name in working else "#!/bin/sh\nexit 1\n")
    assert obtain(tmp_path, "obtain_python 3.14") == found


def obtain(tmp_path: Path, command: str) -> str:
    """Return the Python that a function of the script chooses, if PATH is ``tmp_path / "bin"``."""
    for name in ("dirname", "grep", "ln", "mkdir", "mv", "rm", "sort"):
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    script = f". {quoted(ROOT)}/scripts/environment; {command} && echo $python || echo none"
    done = subprocess.run(
        [str(shutil.which("bash")), "-euc", script],
        capture_output=True,
        text=True,
        check=True,
        env={"RAFTCOORD_VENV": str(tmp_path / "venv"), "PATH": str(tmp_path / "bin")},
    )
    return done.stdout.strip().removeprefix(f"{tmp_path}/")


@pytest.mark.parametrize(
    ("on_path", "available", "found"),
    [
        (15, 16, "venv/python-3/bin/python3.16"),
        (17, 16, "bin/python3.17"),
        (15, None, "bin/python3.15"),
        (9, 14, "none"),
    ],
    ids=["a new release", "a newer one on PATH", "no installer", "only older ones"],
)
def test_newest_python_can_be_newer_than_the_tested_ones(
    tmp_path: Path, on_path: int, available: int | None, found: str
) -> None:
    program(tmp_path / f"bin/python3.{on_path}", "#!/bin/sh\n")
    program(tmp_path / "bin/uv", "#!/bin/sh\nexit 1\n")
    program(tmp_path / "venv/python-3/bin/python3", "#!/bin/sh\necho python3.15\n")  # from an earlier night
    if available:
        python = f'#!/bin/sh\nexec {quoted(sys.executable)} -c "import sys; sys.version_info = (3, {available}); $2"\n'
        for name in ("python3", f"python3.{available}"):
            program(tmp_path / "release/bin" / name, python)
        program(tmp_path / "bin/micromamba", f'#!/bin/sh\nmv {tmp_path}/release "$5"\n')
    assert obtain(tmp_path, "obtain_newest_python 3.15") == found
