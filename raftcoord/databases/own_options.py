"""The options of a database URL with which the user declares something about the server. No driver receives them."""

from typing import Final
from urllib.parse import unquote

from raftcoord.databases.options import Options

CHECK_DURABILITY: Final = "check_durability"
"""False accepts a server that can lose commits."""
SERVER_SLEEPS: Final = "server_sleeps"
"""True means that the server stops while it is idle, so a late start does not indicate a copy."""

DEFAULTS: Final = frozendict({CHECK_DURABILITY: True, SERVER_SLEEPS: False})


def read(url: str, name: str) -> bool:
    """Return the option's value in ``url``, which may be incomplete. Raises ConfigError if the value is invalid."""
    given = [each for each in url.partition("?")[2].split("&") if each.startswith(f"{name}=")]
    value = Options.parse("&".join(given), unquote).get_bool(name)
    return DEFAULTS[name] if value is None else value
