"""raftcoord certs: certificates and tokens for nodes, programs and people."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from raftcoord_cli.options import Commands, Output, confirm, connect, counted, with_cluster, with_yes
from raftcoord_cli.tables import Column, PrintedTable

if TYPE_CHECKING:
    from pathlib import Path

    from rich.console import Group

    from raftcoord.config import Config
    from raftcoord.tls.authority import Authority
    from raftcoord.tls.listing import CredentialsRow

_LOOK_S: Final = 3.0
_RELOAD: Final = "reload the node with kill -HUP"


@click.group(cls=Commands)
def certs() -> None:
    """Manage the certificates and tokens of a cluster with TLS."""


@certs.command()
@with_cluster
def init(config: Config, output: Output) -> None:
    """Create a certificate authority, and issue certificates for the nodes and for you.

    The line 'tls: certs' is added to cluster.yaml if it is missing. Existing certificates are kept, unless they expire
    within 30 days.
    """
    from raftcoord.processes.certificates import authority_of, prepare, with_tls

    config = with_tls(config)
    issued = prepare(config)
    lists = authority_of(config).create_lists()  # a directory of an earlier release can lack them
    changes = f"created {' and '.join(path.name for path in lists)}" if lists else "nothing was changed"
    written = "\n".join(f"  {path}" for path in issued)
    output.result(
        {"directory": str(config.tls), "issued": [str(path) for path in issued]},
        f"issued {counted(len(issued), 'certificate')}:\n"
        f"{written}\n"
        f"{config.tls}/authority.pem can issue more certificates; keep it only on the machine where you issue them\n"
        "next: raftcoord up -d; for a program: raftcoord certs issue client:NAME"
        if issued
        else f"{config.tls} already contains all required certificates; {changes}",
    )


@certs.command()
@click.argument("who", nargs=-1, required=True)
@click.option("--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="Validity period in days.")
@click.option("--token", is_flag=True, help="Issue a token instead of a certificate.")
@with_cluster
def issue(who: tuple[str, ...], days: int, token: bool, config: Config, output: Output) -> None:
    """Issue new credentials for WHO, such as client:shop.

    \b
    node:NAME              a node of cluster.yaml
    client:NAME            a program that submits and decides transactions
    participant:NAME       a participant that votes under this name
    resolver:RESOURCE      the resolver of that database
    operator:NAME          a person, who can also change the cluster
    observer:NAME          read-only access, as for Prometheus
    """
    from raftcoord.errors import LocalProtocolError
    from raftcoord.processes.certificates import authority_of, hosts_of
    from raftcoord.tls.principals import Principal, Role

    wanted = [Principal.parse(each) for each in who]
    for each in wanted:
        if each.role is Role.NODE:
            config.node(each.name)
            if token:
                raise LocalProtocolError(
                    f"{each} needs a certificate, because nodes do not accept tokens from each other; omit --token"
                )
    authority = authority_of(config)
    if token:
        issued = [authority.issue_token(each, days=days) for each in wanted]
    else:
        issued = [authority.issue(each, days=days, hosts=hosts_of(config, each)) for each in wanted]
    told = _reloaded(config) if token or any(each.role is Role.NODE for each in wanted) else ""
    written = "\n".join(f"issued {path}" for path in issued)
    output.result(
        {"issued": [str(path) for path in issued]},
        f"{written}\n"
        "The file contains the complete credentials, so keep it secret. For a program, set "
        f"RAFTCOORD_CREDENTIALS=FILE{told}",
    )


@certs.command()
@click.argument("who", nargs=-1, required=True)
@click.option("--older", is_flag=True, help="Revoke only the older certificates of WHO, and keep the newest.")
@with_cluster
def revoke(who: tuple[str, ...], older: bool, config: Config, output: Output) -> None:
    """Revoke the certificates and the token of WHO, such as client:shop.

    Each node closes connections that use the revoked credentials when it reloads its files.

    To replace a certificate without downtime, issue a new one, install it, and then revoke the --older ones.
    """
    from raftcoord.processes.certificates import authority_of
    from raftcoord.tls.issued import REVOKED, TOKENS
    from raftcoord.tls.principals import Principal

    wanted = [Principal.parse(each) for each in who]
    authority = authority_of(config)
    counts = {str(each): authority.revoke(each, older=older) for each in wanted}
    theirs = ", ".join(each for each, count in counts.items() if count)
    none = ", ".join(each for each, count in counts.items() if not count)
    told = [f"there was nothing to revoke for {none}; raftcoord certs show lists who has credentials"] if none else []
    count = sum(counts.values())
    if count:
        copied = f"copy {REVOKED} and {TOKENS} from {config.tls} next to their certificates"
        told += [
            (
                f"revoked {counted(count, 'certificate or token', 'certificates and tokens')} of "
                f"{theirs}{_reloaded(config)}"
            ),
            f"for nodes on other machines {copied}; then {_RELOAD}",
        ]
    output.result({"revoked": count}, "\n".join(told))


@certs.command()
@with_cluster
def show(config: Config, output: Output) -> int:
    """List certificates and tokens with their expiry.

    Exit code 2 if one cannot be used.
    """
    from raftcoord.tls.listing import listed

    rows = listed(_directory(config))
    output.result({"credentials": [row.to_json() for row in rows]}, lambda: _shown(rows))
    return 2 if any(row.fault for row in rows) else 0


@certs.command()
@with_yes
@with_cluster
def rotate(yes: bool, config: Config, output: Output) -> None:
    """Replace the certificate authority in three steps.

    Each run performs the next step: (1) all processes trust both authorities, (2) the new one issues all certificates,
    (3) the old one is no longer trusted. After each step, copy the files to their machines, and reload every node.
    """
    from raftcoord.processes.certificates import authority_of

    authority = authority_of(config)
    number = authority.next_step
    if number > 1:
        silent = _must_be_ready(config, authority)
        asked = (
            (f" {', '.join(silent)} did not respond; make sure that the files are installed there too.")
            if silent
            else ""
        )
        confirm(
            f"Step {number} of 3. Do all programs and participants have the files of step {number - 1}?{asked}", yes
        )
    step = authority.rotate()
    what = _STEPS[step.number - 1]
    files = "\n".join(f"  {path}" for path in step.written)
    output.result(
        {"step": step.number, "written": [str(path) for path in step.written]},
        f"step {step.number} of 3: {what}\n"
        f"{files}\n"
        f"copy each file to the machine that uses it{_reloaded(config) or f'; then {_RELOAD}'}"
        + ("" if step.number == 3 else "\nthen: raftcoord certs rotate"),
    )


def _must_be_ready(config: Config, authority: Authority) -> list[str]:
    """Raise LocalProtocolError if the next step would cut off a node. Returns the nodes that did not answer."""
    from raftcoord.errors import LocalProtocolError

    with connect(config, "certs") as client:
        told = client.nodes(timeout=_LOOK_S)
    found = {
        name: said["certificate"] for name, said in told.items() if isinstance(said, dict) and "certificate" in said
    }
    late = [name for name, said in found.items() if not authority.is_ready(said["issuer"], said["authorities"])]
    if late:
        files = ", ".join(f"node.{name}.pem" for name in late)
        raise LocalProtocolError(
            f"nothing was changed, because {', '.join(late)} would be cut off from the cluster. Copy {files} to the "
            f"corresponding nodes, and {_RELOAD}. Then run this command again. For a node that joined with a token, "
            "run `raftcoord node invite NAME --renew` instead"
        )
    return [name for name in told if name not in found]


_STEPS: Final = (
    "these files now trust both the old and the new authority",
    "these certificates were reissued by the new authority",
    "these files trust only the new authority; delete the old one",
)


def _reloaded(config: Config) -> str:
    """Let the nodes of this machine read their files again."""
    from raftcoord.processes.local_cluster import LocalCluster

    names = LocalCluster(config).reload()
    return f"\nreloaded by the nodes on this machine: {', '.join(names)}" if names else ""


def _directory(config: Config) -> Path:
    from raftcoord.errors import ConfigError

    if config.tls is None:
        raise ConfigError(
            f"TLS is not configured in {config.path}. To create certificates and enable TLS, run: raftcoord certs init"
        )
    return config.tls


def _shown(rows: list[CredentialsRow]) -> Group:
    from rich.console import Group

    table = PrintedTable([Column("who"), Column("valid until"), Column("file"), Column("", wrap=True)])
    for row in rows:
        style = "red" if row.fault else "yellow" if row.is_late else ""
        table.add(row.who, row.until, row.file, row.fault or ("expires soon" if row.is_late else ""), style=style)
    return Group(table)
