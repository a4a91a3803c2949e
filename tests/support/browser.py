"""A headless Chromium that is driven through a pipe, by its DevTools protocol: it needs no other program
and no port.
"""

import base64
import json
import os
import select
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from tests.support.until import until

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
"""None: there is none here."""

_PATIENCE_S = 30.0


class Browser:
    """One page. ``requests``: the addresses that it has asked for; ``errors``: of its scripts."""

    def __init__(self, to_browser: int, from_browser: int) -> None:
        self._to, self._from = to_browser, from_browser
        self._read = b""
        self._number = 0
        self._session = ""
        self.requests: list[str] = []
        self.errors: list[str] = []

    def open(self, address: str, width: int = 1180, height: int = 800, *, dark: bool = False) -> Self:
        """Open ``address`` on a screen of this size."""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Network"):
            self.call(f"{domain}.enable")
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        self.call("Emulation.setScrollbarsHidden", hidden=True)
        self.call("Page.navigate", url=address)
        self.until("location.href !== 'about:blank' && document.readyState === 'complete'")
        return self

    def call(self, method: str, **given: Any) -> dict[str, Any]:
        """Ask for ``method`` of the protocol."""
        self._number += 1
        session = {"sessionId": self._session} if self._session else {}
        asked = json.dumps({"id": self._number, "method": method, "params": given, **session})
        os.write(self._to, asked.encode() + b"\0")
        while True:
            said = self._next()
            if said.get("id") == self._number:
                assert "error" not in said, said
                return said["result"]  # type: ignore[no-any-return]
            if said.get("method") == "Network.requestWillBeSent":
                self.requests.append(said["params"]["request"]["url"])
            elif said.get("method") == "Runtime.exceptionThrown":
                self.errors.append(json.dumps(said["params"]))

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._read:
            assert select.select([self._from], [], [], 4 * _PATIENCE_S)[0], "the browser does not answer"
            some = os.read(self._from, 1 << 20)
            assert some, "the browser has ended"
            self._read += some
        one, _, self._read = self._read.partition(b"\0")
        return json.loads(one)  # type: ignore[no-any-return]

    def value(self, script: str) -> Any:
        """What ``script`` comes to on the page."""
        found = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def until(self, script: str) -> None:
        """Wait until ``script`` is true on the page, or on the one that it goes on to."""
        try:
            until(lambda: self.value(script), script, _PATIENCE_S)  # one that is asked while the page changes fails
        except AssertionError as error:
            error.add_note(f"errors: {self.errors}; the page shows: {self.value('document.body.innerText')}")
            raise

    def picture(self, box: dict[str, float] | None = None) -> bytes:
        """What is on the screen, or in ``box`` alone, as PNG."""
        clip = {"clip": {**box, "scale": 1}} if box else {}
        return base64.b64decode(self.call("Page.captureScreenshot", format="png", **clip)["data"])


@contextmanager
def browser() -> Iterator[Browser]:
    """It runs inside."""
    assert CHROMIUM is not None
    there, to_browser = os.pipe()
    from_browser, back = os.pipe()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        flags = (
            f"--headless --disable-gpu --no-first-run --remote-debugging-pipe --user-data-dir={profile} "
            "--disable-background-networking --disable-component-update --disable-sync --disable-quic"
            + (" --no-sandbox" if os.geteuid() == 0 else "")  # its sandbox does not start as root
        )
        pipes = f'exec 3<&{there} 4>&{back}; exec "$0" "$@"'  # the protocol's numbers
        with subprocess.Popen(
            ["bash", "-c", pipes, CHROMIUM, *flags.split()], pass_fds=(there, back), stderr=subprocess.DEVNULL
        ) as process:
            os.close(there)
            os.close(back)
            try:
                yield Browser(to_browser, from_browser)
            finally:
                os.close(to_browser)  # it ends with its pipe
                os.close(from_browser)
                process.terminate()
