"""Fixtures for a sandboxed deployment and its sample application."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.application import Application
from tests.deploy.sandbox import Site, open_site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path) as site:
        yield site


@pytest.fixture
def application(site: Site) -> Application:
    return Application(site)
