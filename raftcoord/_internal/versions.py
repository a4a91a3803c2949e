"""The minimum and tested versions of other packages, and the check for the private names that raftcoord uses.

An untested version gets a warning. A version below the minimum or a missing name is an error, which each integration
raises before its first effect.
"""

import platform
import re
from contextlib import suppress
from importlib import metadata
from typing import Final

from raftcoord.errors import ConfigError

MINIMUM: Final = {
    "asyncmy": "0.3",  # older versions lack a name that only participants need, so ``require_names`` refuses them
    "nats-py": "2.17",  # 2.16 logs in without TLS if the server offers none
    "pymongo": "4.21",
    "PyMySQL": "1.2.4",  # 1.1 logs in to a server without TLS, even if the URL requires TLS
    "SQLAlchemy": "2.0.59",  # in 2.0.44, any listener for do_orm_execute applies a query's options to its eager loads
}
"""The lower bounds from pyproject.toml that raftcoord depends on. They do not bind a user who installs no extra."""
TESTED: Final = {
    "Python": ("3.15.1", "3.16"),
    "Django": ("5.2.20", "6.2"),
    "fastapi": ("0.171", "0.172"),
    "SQLAlchemy": (MINIMUM["SQLAlchemy"], "2.2"),
    "psycopg": ("3.3", "3.4"),
    "pymongo": (MINIMUM["pymongo"], "4.22"),
}
"""The tested range of each package: lower bound (inclusive) and upper bound (exclusive)."""


def find_untested(*names: str) -> list[str]:
    """Return a warning for each of the named packages (default: all) whose installed version is untested."""
    found = []
    for name in names or TESTED:
        first, end = TESTED[name]
        with suppress(metadata.PackageNotFoundError):
            installed = _get_version(name)
            if not _parse_version(first) <= _parse_version(installed) < _parse_version(end):
                found.append(f"{name} {installed} is installed, but raftcoord is tested with {name}>={first},<{end}")
    return found


def require_minimum(package: str, installed: str) -> None:
    """Raise ConfigError if ``installed`` is below the package's minimum. A pre-release counts as its release.

    Take ``installed`` from the imported package. Its metadata is slow to read, and a frozen program has none.
    """
    minimum = MINIMUM[package]
    if _parse_version(installed) < _parse_version(minimum):
        raise ConfigError(
            f"{package} {installed} is installed, but raftcoord needs {minimum} or later. Nothing was changed. "
            f"Run `pip install '{package}>={minimum}'`, and restart this process"
        )


def require_names(package: str, owner: object, names: str) -> None:
    """Raise ConfigError unless ``owner`` has all of the space-separated attributes. No property is evaluated."""
    for name in names.split():
        if not (hasattr(type(owner), name) or hasattr(owner, name)):
            raise make_unsupported_error(package, f"{getattr(owner, '__name__', type(owner).__name__)}.{name}")


def make_unsupported_error(package: str, missing: str) -> ConfigError:
    """Return the error for an installed package that lacks something that raftcoord needs."""
    installed = f"this version of {package}"
    with suppress(metadata.PackageNotFoundError):
        installed = f"{package} {_get_version(package)}"
    if package in TESTED:
        wanted = "{}>={},<{}".format(package, *TESTED[package])
    elif package in MINIMUM:
        wanted = f"{package}>={MINIMUM[package]}"
    else:
        wanted = f"another version of {package}"
    return ConfigError(
        f"raftcoord needs {missing}, which {installed} does not have. Nothing was changed. Upgrade raftcoord, or "
        f"install {wanted}"
    )


def _get_version(name: str) -> str:
    return platform.python_version() if name == "Python" else metadata.version(name)


def _parse_version(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)]
