"""The URLs of databases, on a server or in a file.

Error messages never show a URL, because it may contain a password.
"""

from __future__ import annotations

import abc
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Final, Self
from urllib.parse import parse_qsl, quote, unquote, unquote_plus

from raftcoord._internal.urls import Url, lower_host, parse_host
from raftcoord.databases.hosts import INVALID_HOST, DatabaseHost, in_order
from raftcoord.databases.options import OPTION, Options
from raftcoord.errors import ConfigError

UNREADABLE: Final = "the database URL cannot be used; check the resource in cluster.yaml"
_LOCATION_OPTIONS: Final = frozenset({"dbname", "host", "hostaddr", "port", "service", "unix_socket"})
"""The options of a URL that select a server or a database."""


@dataclass(frozen=True)
class Place(abc.ABC):
    """The form of the URLs of one kind of database.

    ``schemes``: accepted schemes, which may be followed by "+driver"; raftcoord writes the first one. ``has_login``:
    user and password are before an '@'.
    """

    schemes: tuple[str, ...]

    has_login: ClassVar[bool]
    slashes: ClassVar[str]

    @property
    def beginning(self) -> str:
        """The beginning of a URL, for messages."""
        return self.schemes[0] + self.slashes

    @property
    @abc.abstractmethod
    def example(self) -> str:
        """A complete URL, for messages."""

    @abc.abstractmethod
    def read(self, url: str, directory: Path) -> tuple[str, str]:
        """The mistake in ``url``, or "", and the URL in the form that all drivers read.

        ``directory``: for relative paths.
        """

    @abc.abstractmethod
    def shown(self, url: str) -> str:
        """The database's location for messages, without user and password. ``url``: a result of ``read``."""

    def file(self, url: str) -> Path | None:
        """The file of ``url``, or None if it leads to a server."""
        return None

    def locations(self, url: str) -> set[object]:
        """One value for each server of ``url``, or for its file. All spellings of a location have equal values."""
        return {os.path.realpath(self.file(url) or url)}

    @abc.abstractmethod
    def split(self, url: str) -> tuple[str, Options]:
        """The URL without its options, and the options. Raises ConfigError."""

    def hosts(self, base: str, options: Options) -> list[DatabaseHost]:
        """The hosts of a URL that was split, in the order to try them. Raises ConfigError."""
        return [DatabaseHost("", base + options.query())]


@dataclass(frozen=True)
class ServerPlace(Place):
    """scheme://USER:PASSWORD@HOST:PORT/DATABASE?OPTIONS. ``several``: as in libpq, it may have several hosts."""

    port: int
    several: bool = False
    keeps_scheme: bool = False
    """The schemes name different products, so messages show the one that the user wrote."""

    has_login = True
    slashes = "://"

    @property
    def example(self) -> str:
        return f"{self.beginning}USER:${{PASSWORD}}@HOST:{self.port}/DATABASE"

    def read(self, url: str, directory: Path) -> tuple[str, str]:
        try:
            read = Url.parse(url)
            places = read.hosts()
        except ValueError:
            return (
                (
                    "is invalid: its port must be from 1 to 65535, and '@', '/' or '#' in a password must be encoded "
                    "as %40, %2F or %23"
                ),
                "",
            )
        if any(port == 0 for _, port in places):
            return "has the port 0", ""
        if not all(host for host, _ in places) and (len(places) > 1 or not _socket(read.query)):
            return "names no host", ""
        if not all(host.isprintable() for host, _ in places):
            return "has a control character in its host", ""
        if len(places) > 1 and not self.several:
            return "names several hosts; specify only the primary", ""
        if "@" in read.path + read.query + read.fragment:
            return (
                "has an '@' after its host; '@', '/', '?', '#' and ':' in a password must be encoded as %40, %2F, "
                "%3F, %23 and %3A",
                "",
            )
        if "/" in read.path[1:] or not read.path[1:]:
            return "names no database", ""
        if read.fragment:
            return "has a '#', which must be encoded as %23", ""
        return "", _canonical(read.scheme.lower().partition("+")[0] if self.keeps_scheme else self.schemes[0], read)

    def shown(self, url: str) -> str:
        """Kind, database, host and port."""
        read = Url.parse(url)
        places = [(host or _socket(read.query) or "this machine", port) for host, port in read.hosts()]
        where = " or ".join(f"{host}{f':{port}' if port else ''}" for host, port in places)
        return f"{read.scheme if self.keeps_scheme else self.schemes[0]} {unquote(read.path)[1:]} at {where}"

    def locations(self, url: str) -> set[object]:
        read = Url.parse(url)
        options = frozenset(option for option in parse_qsl(read.query) if option[0] in _LOCATION_OPTIONS)
        return {
            (self.schemes[0], _normal_host(host), port or self.port, unquote(read.path), options)
            for host, port in read.hosts()
        }

    def split(self, url: str) -> tuple[str, Options]:
        try:
            read = Url.parse(url, like_libpq=True)
        except ValueError:
            raise ConfigError(UNREADABLE) from None
        base = f"{read.scheme}://{read.authority}{read.path}"
        return base, Options.parse(read.query, unquote if self.several else unquote_plus)  # libpq keeps a '+'

    def hosts(self, base: str, options: Options) -> list[DatabaseHost]:
        return in_order(base, options) if self.several else super().hosts(base, options)


@dataclass(frozen=True)
class FilePlace(Place):
    """scheme:///path?OPTIONS, relative to the directory of cluster.yaml."""

    has_login = False
    slashes = ":///"

    @property
    def example(self) -> str:
        return f"{self.beginning}FILE"

    def read(self, url: str, directory: Path) -> tuple[str, str]:
        base, query = _split_file(url, directory)
        rest = base.partition("://")[2]
        path = unquote(rest[1:])
        if not rest.startswith("/") or not path or path == ":memory:" or "\0" in path:
            return "names no file", ""
        return "", f"{self.beginning}{quote(str((directory / path).absolute()))}{'?' * bool(query)}{query}"

    def shown(self, url: str) -> str:
        """Kind and file."""
        return f"{self.schemes[0]} {self.file(url)}"

    def file(self, url: str) -> Path:
        return Path(unquote(_split_file(url, Path())[0].partition(":///")[2]))

    def split(self, url: str) -> tuple[str, Options]:
        base, query = _split_file(url, Path())
        return base, Options.parse(query, unquote_plus)


def _split_file(url: str, directory: Path) -> tuple[str, str]:
    """The URL before and after its '?'.

    Up to 0.2.0 the options were part of the file's name. If such a file exists, it has the data, and is still used.
    """
    base, _, query = url.partition("?")
    if not OPTION.match(query) or os.path.exists(directory / unquote(url.partition(":///")[2])):  # noqa: PTH110 - never raises
        return url, ""
    return base, query


@dataclass(frozen=True)
class ConnectParams:
    """The parts of scheme://user:password@host:port/database?options, for drivers that do not take a URL."""

    user: str
    password: str = field(repr=False)
    host: str
    port: int
    database: str
    options: Options = field(repr=False)

    @classmethod
    def parse(cls, text: str, default_port: int) -> Self:
        """Raises ConfigError."""
        try:
            read = Url.parse(text.strip())
            host, port = parse_host(read.host_list)
        except ValueError:
            raise ConfigError(INVALID_HOST) from None
        return cls(
            unquote(read.user or ""),
            unquote(read.password or ""),
            unquote(lower_host(host)) or "127.0.0.1",
            port or default_port,
            unquote(read.path.lstrip("/")),
            Options.parse(read.query, unquote_plus),
        )


def _normal_host(host: str) -> str:
    """The same text for each spelling of ``host``. In the path of a socket, case matters."""
    name = host if host.startswith(("/", "@")) else host.lower()
    return "127.0.0.1" if name == "localhost" else name


def _canonical(scheme: str, read: Url) -> str:
    """The URL with user and password encoded.

    Otherwise libpq reads the password up to the first '@', and shows the rest as a host.
    """
    user, password, place = read.user, read.password, read.host_list
    named = "" if user is None else quote(unquote(user), safe="")
    if password is not None:
        named += ":" + quote(unquote(password), safe="")
    query = f"?{read.query}" if read.query else ""
    return f"{scheme}://{named}{'' if user is None else '@'}{place}{read.path}{query}"


def _socket(query: str) -> str:
    given = dict(parse_qsl(query))
    return given.get("unix_socket", "") or given.get("host", "")
