"""The open invitation of an authority. It is stored next to the authority's key, so that it survives a crash."""

from __future__ import annotations

import dataclasses
import fcntl
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftcoord._internal import permissions
from raftcoord.errors import ConfigError

_FILE: Final = "invitation"


@dataclasses.dataclass(frozen=True, slots=True)
class Invitation:
    """``renews``: the node is a member, and only gets a new certificate. ``minutes``: the token's lifetime.

    ``certificate``, ``peer``: those of the node that has used the token; "" until then.
    """

    token: str = dataclasses.field(repr=False)
    node: str
    renews: bool
    minutes: float
    certificate: str = ""
    peer: str = ""


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Exclude other inviting commands. Raises ConfigError if one is running."""
    path = directory / f".{_FILE}.lock"
    permissions.make_file(path)
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(
                "another `raftcoord node invite` is waiting, and nodes join one at a time; use its token, or stop "
                "that command"
            ) from None
        yield


def load(directory: Path) -> Invitation | None:
    """The invitation that an interrupted command has left."""
    path = directory / _FILE
    try:
        return Invitation(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (ValueError, TypeError):
        raise ConfigError(f"{path} is damaged; delete it, which cancels the open invitation") from None


def store(directory: Path, invitation: Invitation) -> None:
    """Replace the open invitation."""
    permissions.replace_file(directory / _FILE, json.dumps(dataclasses.asdict(invitation)))


def close(directory: Path) -> None:
    """End the invitation. Its token is never accepted again."""
    permissions.remove_file(directory / _FILE)
