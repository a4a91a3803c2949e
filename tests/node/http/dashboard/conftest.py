"""One browser for all tests of this folder."""

from collections.abc import Iterator

import pytest

from tests.support.browser import CHROMIUM, Browser, browser


@pytest.fixture(scope="package")
def _shared_browser() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("NOT TESTED: the dashboard needs Chromium")
    with browser() as started:
        yield started


@pytest.fixture
def page(_shared_browser: Browser) -> Iterator[Browser]:
    """A browser without a page. The test fails if a script raises an error."""
    _shared_browser.errors.clear()
    _shared_browser.requests.clear()
    yield _shared_browser
    _shared_browser.close_page()
    assert _shared_browser.errors == []
