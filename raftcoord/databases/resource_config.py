"""A resource of cluster.yaml: a database, with the URL to connect to it and the name of its branches.

Error messages name the mistake in a URL and the correct form, but never show the URL, because it may contain a
password. Variables in a URL are only replaced before connecting: nodes and clients read the same cluster.yaml, and do
not need the credentials.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from raftcoord._internal.strict_yaml import escape, expand, holds_variable
from raftcoord._internal.urls import Url, expanded_url
from raftcoord.databases import registry
from raftcoord.databases.database import Database
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.types import Branch, checked_name


@dataclass(frozen=True, slots=True)
class ResourceConfig:
    """One resource. ``name``: also the name of its branches; ``written``: the URL as in the file, with its variables.

    ``place``: file and line, for errors; ``directory``: the path of a SQLite file is relative to it.
    """

    name: Branch
    written: str = field(repr=False)
    place: str = field(default="", repr=False, compare=False)
    directory: Path = field(default=Path(), repr=False, compare=False)

    @classmethod
    def of_program(cls, name: str, url: object) -> ResourceConfig:
        """A resource whose URL a program has passed. It has no variables, and a path is relative to the working
        directory. Raises ConfigError or LocalProtocolError.
        """
        if not isinstance(url, str):
            raise LocalProtocolError(f"the resource {name!r} must be a database URL, got {type(url).__name__}")
        resource = cls(Branch(name), escape(url), directory=Path.cwd())
        resource.check()
        return resource

    def check(self) -> None:
        """Raise ConfigError for a mistake that does not depend on the values of variables."""
        if "://" in self.name:
            raise self._error(
                "a resource name must not be a URL; use a name such as 'name: ledger', and put the URL after 'url:'"
            )
        try:
            checked_name(self.name, "resource")
        except LocalProtocolError as error:
            raise self._error(str(error)) from None
        if not holds_variable(self.written):
            self.url()

    def url(self, environ: Mapping[str, str] | None = None) -> str:
        """The URL to connect with, in the form that all drivers read. It may contain a password.

        ``environ``: the variables; None: this process's environment. Raises ConfigError if the URL is wrong or a
        variable is not set.
        """
        kind = registry.of_url(self.written)
        substitute = expanded_url if kind is None or kind.place.has_login else expand
        try:
            url = substitute(self.written, os.environ if environ is None else environ)
            what, absolute = _fault(url, self.directory)
        except ConfigError as error:
            raise self._error(str(error)) from None
        if what:
            raise self._error(f"the URL of resource {self.name!r} {what}; expected {registry.examples()}")
        return absolute

    def shown(self, environ: Mapping[str, str] | None = None) -> str:
        """Kind, host, port and database, for messages, without user and password. Raises ConfigError."""
        url = self.url(environ)
        return _known(url).place.shown(url)

    def location(self) -> str:
        """A text that is equal for two resources in one database, whichever scheme they use. Raises ConfigError."""
        return f"{self.database().name} {self.shown().partition(' ')[2]}"

    def database(self) -> Database:
        """The kind of database. Raises ConfigError."""
        return _known(self.url())

    def scrub(self, text: str, environ: Mapping[str, str] | None = None) -> str:
        """Remove the password from ``text``, whole or in the parts into which a driver may have split the URL."""
        return Url.parse(self.url(environ)).scrub(text)

    def elsewhere(self, resources: Iterable[ResourceConfig]) -> frozenset[str]:
        """The names of those ``resources`` whose url leads to another database, or cannot be read here."""
        here = self.location()

        def where(resource: ResourceConfig) -> str:
            try:
                return resource.location()
            except ConfigError:  # a variable of its url is not set
                return ""

        return frozenset(each.name for each in resources if where(each) != here)

    def _error(self, message: str) -> ConfigError:
        return ConfigError(f"{self.place}: {message}" if self.place else message)


def _fault(url: str, directory: Path) -> tuple[str, str]:
    """The mistake in ``url``, or "", and the URL in the form that all drivers read."""
    kind = registry.of_url(url)
    if kind is None:
        return f"does not begin with {registry.beginnings()}", ""
    if not url.isprintable() or " " in url:
        return "contains a space or a control character; encode it, for example as %20", ""
    return kind.place.read(url, directory)


def _known(url: str) -> Database:
    kind = registry.of_url(url)
    assert kind is not None, "url() has checked that"
    return kind
