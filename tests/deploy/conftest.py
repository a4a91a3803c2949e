"""Fixtures for a sandboxed deployment and its sample application."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.deploy.application import Application
from tests.deploy.sandbox import Site, skip_without


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    skip_without("bwrap", "nsenter", "setpriv", "unshare")
    probe = ["bwrap", "--ro-bind", "/", "/", "--unshare-pid", "--proc", "/proc", "true"]
    if os.getuid() or subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("NOT TESTED: deployments, which need root and namespaces")
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        yield Site(tmp_path, stack)


@pytest.fixture
def application(site: Site) -> Application:
    return Application(site)
