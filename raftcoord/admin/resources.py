"""The functions behind ``raftcoord resource``: list the prepared branches of each resource, and set a resource up.

Only ``make_marks`` and ``roll_back`` change a database.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from raftcoord.client.synchronous import Client
from raftcoord.config import Config
from raftcoord.databases import schema
from raftcoord.databases.drivers import connect
from raftcoord.databases.durability import judge_settings
from raftcoord.databases.gid import Gid
from raftcoord.databases.owners import Owner, claim, delete_row, is_guest
from raftcoord.databases.protocols import (
    BranchStatus,
    ConnectionLost,
    Finding,
    LoginRefused,
    PreparedBranchInfo,
    PrepareFinding,
    SqlError,
)
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.limits import ResolverBounds
from raftcoord.steps.home.setup import create_tables

_OWN_CLUSTER = "ours"


class ListedBranch(NamedTuple):
    """A prepared branch, as shown by ``raftcoord resource``.

    ``whose`` is "ours" or names another cluster. ``state`` is the transaction's state in the ledger, and is empty for
    other clusters' branches. Both are empty if no node responded.
    """

    each: PreparedBranchInfo
    whose: str
    state: str

    def to_json(self) -> dict[str, Any]:
        gid, age_s, database, here = self.each
        return {
            "txid": str(gid.txid),
            "branch": gid.branch,
            "gid": str(gid),
            "cluster": gid.cluster,
            "ours": self.whose == _OWN_CLUSTER if self.whose else None,
            "state": self.state or None,
            "age_s": None if age_s is None else round(age_s, 1),
            "database": database,
            "here": here,
        }


class ListedResource(NamedTuple):
    """A resource and its prepared branches from all clusters. ``trouble`` is the error if they could not be listed."""

    name: str
    where: str
    branches: list[ListedBranch]
    trouble: str


class SetupResult(NamedTuple):
    """The result of setting up a resource. ``named`` is whether the marker table has the resource's owner row."""

    named: bool
    findings: list[Finding]


def named(config: Config, name: str | None = None) -> list[ResourceConfig]:
    """Return a list with the resource ``name``, or all resources if None. Raises ConfigError if none is found."""
    if name is not None:
        return [config.resource(name)]
    if config.url and not config.resources:
        raise ConfigError("no database is configured; set RAFTCOORD_RESOURCES='NAME=URL NAME=URL'")
    if not config.resources:
        raise ConfigError(f"{config.path or 'cluster.yaml'} names no resources; list the databases under 'resources:'")
    return list(config.resources)


def cluster_of(config: Config) -> str:
    """Return the cluster's id, or "" if no node responds."""
    try:
        with Client.from_config(config, name="resource") as client:
            return str(client.admin.node_info()["cluster"])
    except RaftcoordError:
        return ""


def listing(config: Config) -> list[ListedResource]:
    """Return all resources of ``config`` with their prepared branches.

    Raises ConfigError for a resource whose URL cannot be used.
    """
    named(config)
    with Client.from_config(config, name="resource") as client:
        try:
            cluster = str(client.admin.node_info()["cluster"])
        except RaftcoordError:
            cluster = ""

        def describe_branch(each: PreparedBranchInfo) -> ListedBranch:
            if each.gid.cluster != cluster:
                return ListedBranch(each, f"cluster {each.gid.cluster}" if cluster else "", "")
            try:
                return ListedBranch(each, _OWN_CLUSTER, str(client.status(each.gid.txid).state))
            except RaftcoordError:
                return ListedBranch(each, _OWN_CLUSTER, "")

        found = []
        for resource in config.resources:
            where = resource.shown()
            try:
                with session_of(resource) as session:
                    prepared = session.run(session.dialect.list_prepared(None))
            except (ConfigError, Unavailable) as error:
                found.append(ListedResource(resource.name, where, [], str(error)))
            else:
                found.append(ListedResource(resource.name, where, list(map(describe_branch, prepared)), ""))
        return found


def make_marks(config: Config, resource: ResourceConfig, cluster: str, *, is_home: bool = False) -> SetupResult:
    """Create the marker table if it is missing, add the resource's owner row, and check the database.

    ``cluster`` is the cluster id, or "" if the id is unknown. Without the id, the owner row is left for the resolver to
    add later. The database may belong to other clusters too. With ``is_home``, or without nodes, the tables for keys,
    steps and tasks are created too.

    Raises Unavailable if the database is unreachable. Raises ConfigError if the database rejects a statement or belongs
    to another resource.
    """
    with session_of(resource, "; run this with a url whose user may create tables there, once") as session:
        schema.create_marker_table(session)
        if cluster:
            owner = Owner(cluster, resource.name)
            claim(session, owner, resource.elsewhere(config.resources), may_share=True)
            if is_guest(session, owner):
                delete_row(session, owner.guest_flag)
        findings = session.run(session.database.checks.check())
        findings = judge_settings(findings, checks_durability=resource.checks_durability(), has_nodes=config.has_nodes)
        if is_home or not config.has_nodes:
            create_tables(session, resource)
        if not config.has_nodes:
            findings = [each for each in findings if not isinstance(each, PrepareFinding)]
        return SetupResult(bool(cluster), findings)


def of_others(resource: ResourceConfig, cluster: str) -> list[PreparedBranchInfo]:
    """Return the prepared branches that other clusters left in a copied database.

    Raises LocalProtocolError if one of those clusters still uses the database. Rolling back that cluster's branches
    could leave its transactions partly committed.

    This check needs the timestamp of the resource's owner row. LocalProtocolError is therefore also raised if branches
    were found and the owner row is missing.
    """
    owner = Owner(cluster, resource.name)
    with session_of(resource) as session:
        prepared = session.run(session.dialect.list_prepared(None))
        prepared = session.run(session.dialect.locate_branches(prepared))
        found = [each for each in prepared if each.here and each.gid.cluster != cluster]
        if found and owner not in (session.run(session.dialect.read_owners()) or ()):
            raise LocalProtocolError(
                f"resource {resource.name} ({resource.shown()}) is not set up for this cluster, and may be the "
                "original database of another one. Nothing was changed. If it is a copy, run: raftcoord resource init "
                f"{resource.name}"
            )
        for other in sorted({each.gid.cluster for each in found}):
            newest_ms = max(each.gid.txid.ms for each in found if each.gid.cluster == other)
            if session.run(session.dialect.is_shared_with(other, owner, newest_ms)):
                raise LocalProtocolError(
                    f"resource {resource.name} ({resource.shown()}) is not a copy: cluster {other} also uses this "
                    "database, and finishes its own branches. Nothing was changed. If those branches stay prepared, "
                    "check that cluster with `raftcoord doctor -c FILE`. If its ledger is lost, run: raftcoord "
                    f"resource finish-lost {other}"
                )
    return found


def roll_back(resource: ResourceConfig, branches: list[PreparedBranchInfo]) -> int:
    """Roll back prepared branches, whatever their cluster decided. Returns how many are no longer prepared.

    A branch that a session still holds stays prepared.
    """
    with session_of(resource) as session:
        free = not_held(session, [each.gid for each in branches])
        effects = [session.run(session.dialect.rollback_prepared(gid)) for gid in free]
    return sum(effect is not BranchStatus.PREPARED for effect in effects)


def not_held(session: DriverSession, gids: list[Gid]) -> list[Gid]:
    """Return the branches in ``gids`` whose named lock is not held by any session.

    Some database servers bind a prepared branch to its session. On such a server, this function also sleeps briefly, so
    that sessions that are closing can detach from their branches (see resolver/holds.py).
    """
    holders = session.run(session.dialect.read_holders(gids))
    if holders is None:
        return gids
    time.sleep(ResolverBounds().settle_ms / 1000)
    return [gid for gid in gids if gid not in holders.locking]


def connected(resource: ResourceConfig) -> DriverSession:
    """Open a session on the resource's database.

    Raises ConfigError or Unavailable, without the password in the message.
    """
    try:
        return connect(resource.url())
    except LoginRefused as error:
        raise ConfigError(
            f"resource {resource.name} ({resource.shown()}): {resource.scrub(str(error))}; correct the user, password "
            "and database in the resource's URL, or in the environment variable that provides the URL"
        ) from None
    except ConnectionLost as error:
        raise _unreachable_error(resource, error) from None


@contextmanager
def session_of(resource: ResourceConfig, fix: str = "") -> Iterator[DriverSession]:
    """Open a session on the resource's database for the duration of the block.

    A SQL error is raised as ConfigError, with the advice ``fix`` appended. A lost connection raises Unavailable.
    """
    session = connected(resource)
    try:
        yield session
    except SqlError as error:
        why = resource.scrub(session.database.format_error(error))
        raise ConfigError(f"resource {resource.name} ({resource.shown()}) refuses: {why}{fix}") from None
    except ConnectionLost as error:
        raise _unreachable_error(resource, error) from None
    finally:
        session.close()


def _unreachable_error(resource: ResourceConfig, error: ConnectionLost) -> Unavailable:
    return Unavailable(f"resource {resource.name} ({resource.shown()}) cannot be reached: {resource.scrub(str(error))}")
