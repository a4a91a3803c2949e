"""Which releases can work with this one, and the refusal for those that cannot.

Every hello, and every response to one, names its sender's release under ``RELEASE_KEY`` (rpc/hello.py). A process is
refused if that release is below ``OLDEST_RELEASE``. core/releases.py has the rules for cluster versions.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from raftcoord.errors import ConfigError

RELEASE: Final = "0.14.0"
"""The release of this code. The installed metadata can be missing, or belong to a release that was installed later."""

OLDEST_RELEASE: Final = (0, 13)
"""The oldest release whose nodes, clients and participants can work with this one."""

RELEASE_KEY: Final = "release_name"

_RELEASE_PATTERN: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})(\.[0-9]{1,9})?")

# The hellos of OLDEST_RELEASE lack RELEASE_KEY. That release reads the fields below, so they are still sent. They are
# read only here, to recognize a hello without RELEASE_KEY whose sender has every feature that this code relies on.
# Such a sender can still be older: clients have sent these fields since 0.9, participants since 0.7, and nodes since
# 0.8. A node also names its release in its status and to its peers, so only a participant cannot tell how old it is.
# When OLDEST_RELEASE is raised, delete these fields, and refuse every hello without RELEASE_KEY.
CLIENT_FIELDS: Final[Mapping[str, object]] = {"newest_version": 7, "waits_on_repeat": True}
PARTICIPANT_FIELDS: Final[Mapping[str, object]] = {"newest_version": 7}
NODE_FIELDS: Final[Mapping[str, object]] = {"newest_version": 7, "handles_isolation": True, "stopping": True}
_REQUIRED_FIELDS: Final[Mapping[str, Mapping[str, object]]] = {
    "client": CLIENT_FIELDS,
    "participant": PARTICIPANT_FIELDS,
    "node": {"handles_isolation": True},
}


class NodeTooOld(ConfigError):
    """The node runs a release that this client cannot work with."""


def is_too_old(release: object) -> bool:
    """Return whether ``release`` is the name of a release below OLDEST_RELEASE.

    A source tree that is not installed has the name "0+source", which does not count.
    """
    match = _RELEASE_PATTERN.match(release) if isinstance(release, str) else None
    return match is not None and (int(match[1]), int(match[2])) < OLDEST_RELEASE


def find_refusal(role: str, who: str, hello: Mapping[str, Any], reported: object = None) -> str:
    """Return why the sender of ``hello`` is too old, or "" if it is accepted.

    ``who`` names the sender in the message. ``reported`` is the release that it has named elsewhere, if any.
    """
    release = hello.get(RELEASE_KEY, reported)
    if is_too_old(release):
        return describe_refusal(who, release)
    if RELEASE_KEY not in hello and any(hello.get(key) != value for key, value in _REQUIRED_FIELDS[role].items()):
        return describe_refusal(who)
    return ""


def describe_refusal(who: str, release: str = "") -> str:
    """Return the message for the process ``who``, which is too old. ``release`` is its release's name, if known."""
    match = _RELEASE_PATTERN.match(release)
    runs = f"raftcoord {match[0]}, which is" if match else "a release of raftcoord that is"
    oldest = ".".join(map(str, OLDEST_RELEASE))
    return (
        f"{who} runs {runs} too old to work with raftcoord {RELEASE}. Install the same release there. To upgrade from "
        f"a release before {oldest}, stop all nodes, programs and participants, install the release, and start them"
    )
