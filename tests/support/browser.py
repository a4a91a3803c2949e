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
_KEY_CODES = {"Enter": 13, "Escape": 27, "Tab": 9}


class Browser:
    """One page. ``requests``: the addresses that it has asked for; ``errors``: of its scripts."""

    def __init__(self, to_browser: int, from_browser: int) -> None:
        self._to, self._from = to_browser, from_browser
        self._read = b""
        self._number = 0
        self._session = ""
        self._target = ""
        self._token = ""
        self.requests: list[str] = []
        self.errors: list[str] = []

    def open(self, address: str, width: int = 1180, height: int = 800, *, dark: bool = False, token: str = "") -> Self:
        """Open ``address`` on a screen of this size, instead of the previous page.

        With a ``token``, the browser accepts the server's certificate, and signs in with the token when it is asked.
        """
        self.close_page()
        self._target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=self._target, flatten=True)["sessionId"]
        self._token = token
        if token:
            self.call("Security.setIgnoreCertificateErrors", ignore=True)
            self.call("Fetch.enable", handleAuthRequests=True)
        for domain in ("Page", "Runtime", "Network"):
            self.call(f"{domain}.enable")
        self.resize(width, height)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        self.call("Emulation.setScrollbarsHidden", hidden=True)
        self.call("Page.navigate", url=address)
        self.until("location.href !== 'about:blank' && document.readyState === 'complete'")
        return self

    def close_page(self) -> None:
        """Close the page, if there is one, so that it sends no more requests."""
        self._session = ""
        if self._target:
            self.call("Target.closeTarget", targetId=self._target)
            self._target = ""

    def resize(self, width: int, height: int) -> None:
        """Change the size of the screen. A narrow one is a phone's."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )

    def call(self, method: str, **given: Any) -> dict[str, Any]:
        """Ask for ``method`` of the protocol."""
        number = self._send(method, **given)
        while True:
            said = self._next()
            if said.get("id") == number:
                assert "error" not in said, said
                return said["result"]  # type: ignore[no-any-return]
            self._handle_event(said.get("method"), said.get("params", {}))

    def _send(self, method: str, **given: Any) -> int:
        self._number += 1
        session = {"sessionId": self._session} if self._session else {}
        asked = json.dumps({"id": self._number, "method": method, "params": given, **session})
        os.write(self._to, asked.encode() + b"\0")
        return self._number

    def _handle_event(self, name: str | None, details: dict[str, Any]) -> None:
        match name:
            case "Network.requestWillBeSent":
                self.requests.append(details["request"]["url"])
            case "Runtime.exceptionThrown":
                self.errors.append(json.dumps(details))
            case "Fetch.requestPaused":
                self._send("Fetch.continueRequest", requestId=details["requestId"])
            case "Fetch.authRequired":
                entered = {"response": "ProvideCredentials", "username": "any", "password": self._token}
                self._send("Fetch.continueWithAuth", requestId=details["requestId"], authChallengeResponse=entered)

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

    def text(self, selector: str) -> str:
        """Return the text of the element, or "" if it is hidden."""
        return str(self.value(_read_text(selector)))

    def wait_for_text(self, selector: str, wanted: str) -> str:
        """Wait until the element shows ``wanted``, and return its whole text."""
        self.until(f"{_read_text(selector)}.includes({json.dumps(wanted)})")
        return self.text(selector)

    def type(self, selector: str, text: str) -> None:
        """Replace the text in an input field."""
        self.value(f"document.querySelector({json.dumps(selector)}).select()")
        self.call("Input.insertText", text=text)

    def choose(self, selector: str, value: str) -> None:
        """Choose an option of a select element."""
        found = f"document.querySelector({json.dumps(selector)})"
        self.value(f"{found}.value = {json.dumps(value)}; {found}.dispatchEvent(new Event('change'))")

    def press(self, key: str) -> None:
        """Press and release Enter, Escape or Tab."""
        text = "\r" if key == "Enter" else ""
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, text=text, windowsVirtualKeyCode=_KEY_CODES[key])

    def point_at(self, selector: str) -> dict[str, float]:
        """Move the mouse to the middle of the element, and return that position."""
        found = f"document.querySelector({json.dumps(selector)})"
        box = self.value(f"{found}.scrollIntoView({{block: 'nearest'}}); {found}.getBoundingClientRect().toJSON()")
        position = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        self.call("Input.dispatchMouseEvent", type="mouseMoved", **position)
        return position

    def click(self, selector: str) -> None:
        """Click the element with the mouse."""
        position = self.point_at(selector)
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **position)

    def picture(self, box: dict[str, float] | None = None) -> bytes:
        """What is on the screen, or in ``box`` alone, as PNG."""
        clip = {"clip": {**box, "scale": 1}} if box else {}
        return base64.b64decode(self.call("Page.captureScreenshot", format="png", **clip)["data"])


def _read_text(selector: str) -> str:
    return f"(each => each.checkVisibility() ? each.textContent : '')(document.querySelector({json.dumps(selector)}))"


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
