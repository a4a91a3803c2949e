"""Reads the cluster settings from environment variables, for applications, Django and the CLI.

Callers use it only if they have no explicit setting. An empty variable counts as unset.
"""

import os
import re
from collections.abc import Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from raftcoord._internal import no_nodes
from raftcoord.errors import ConfigError
lazy from raftcoord.tls.keyring import CREDENTIALS_ENV_VAR

URL: Final = "RAFTCOORD_URL"
CONFIG: Final = "RAFTCOORD_CONFIG"
RESOURCES: Final = "RAFTCOORD_RESOURCES"

URL_OVERRIDE: Final = ContextVar("raftcoord_url", default="")
"""Passes a framework's setting to ``Client.from_env``, which has no parameter for the URL."""


class ClusterSource(NamedTuple):
    """A cluster URL or a configuration file path. At most one is set."""

    url: str = ""
    config: Path | None = None


def cluster_source() -> ClusterSource:
    """Return the cluster URL or configuration path set in the environment. Raise ConfigError if both are set."""
    if URL_OVERRIDE.get():
        return ClusterSource(URL_OVERRIDE.get())
    url, config = os.environ.get(URL, "").strip(), os.environ.get(CONFIG, "")
    if url and config:
        raise ConfigError(f"both {URL} and {CONFIG} are set, and could refer to different clusters; unset one of them")
    return ClusterSource(url, Path(config) if config else None)


def has_nodes() -> bool:
    """Return False if RAFTCOORD_URL is "none". This is all that the test helpers read from the environment."""
    return os.environ.get(URL, "").strip() != no_nodes.URL


def credentials_file() -> Path | None:
    """Return the path in RAFTCOORD_CREDENTIALS, or None if the variable is unset.

    Setting the variable also enables TLS for a cluster given by URL.
    """
    return Path(named) if (named := os.environ.get(CREDENTIALS_ENV_VAR)) else None


def resource_urls() -> dict[str, str]:
    """Return the database URLs in RAFTCOORD_RESOURCES, keyed by resource name. Raise ConfigError for a bad entry."""
    found: dict[str, str] = {}
    for number, entry in enumerate(os.environ.get(RESOURCES, "").split(), 1):
        name, _, url = entry.partition("=")
        if not url or ":" in name or name in found:  # the entry is not shown, because it may contain a password
            raise ConfigError(
                f"entry {number} of {RESOURCES} is invalid; write NAME=URL once for each database, separated by spaces"
            )
        found[name] = url
    return found


def format_resource_urls(urls: Mapping[str, str]) -> str:
    """Return the value of RAFTCOORD_RESOURCES for these database URLs."""
    return " ".join(re.sub(r"\s", lambda found: quote(found[0]), f"{name}={url}") for name, url in urls.items())
