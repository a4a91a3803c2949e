"""Which releases can work with this one, and the refusal for those that cannot.

Every hello, and every response to one, names its sender's release under ``RELEASE_KEY`` (rpc/hello.py). A process is
refused if it names none, or one below ``OLDEST_RELEASE``. core/releases.py has the rules for cluster versions.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from raftcoord.errors import ConfigError

RELEASE: Final = "0.14.0"
"""The release of this code. The installed metadata can be missing, or belong to a release that was installed later."""

OLDEST_RELEASE: Final = (0, 14)
"""The oldest release whose nodes, clients and participants can work with this one."""

RELEASE_KEY: Final = "release_name"

_RELEASE_PATTERN: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})(\.[0-9]{1,9})?")


class NodeTooOld(ConfigError):
    """The node runs a release that this client cannot work with."""


def is_too_old(release: str) -> bool:
    """Return whether ``release`` is anything but the name of OLDEST_RELEASE or a later release."""
    match = _RELEASE_PATTERN.match(release)
    return match is None or (int(match[1]), int(match[2])) < OLDEST_RELEASE


def find_refusal(who: str, hello: Mapping[str, Any]) -> str:
    """Return why the sender of ``hello`` is too old, or "" if it is accepted. The message calls the sender ``who``."""
    release = hello.get(RELEASE_KEY)
    if not isinstance(release, str):
        return describe_refusal(who)
    return describe_refusal(who, release) if is_too_old(release) else ""


def describe_refusal(who: str, release: str = "") -> str:
    """Return the message for the process ``who``, which is too old. ``release`` is its release's name, if known."""
    match = _RELEASE_PATTERN.match(release)
    runs = f"raftcoord {match[0]}, which is" if match else "a release of raftcoord that is"
    oldest = ".".join(map(str, OLDEST_RELEASE))
    return (
        f"{who} runs {runs} too old to work with raftcoord {RELEASE}. Install the same release there. To upgrade from "
        f"a release before {oldest}, stop all nodes, programs and participants, install the release, and start them"
    )
