"""The credentials of one process: its identity, and the authorities that it trusts.

They are in one file, which is always replaced as a whole: the private key, the certificate and the trusted authorities,
or a token and the authorities. Only the owner of the file may read it. The file ``revoked`` next to it lists
certificates that are refused although they have not expired.

New credentials are tested before they are used: if other processes would refuse them, they are refused here, with the
reason. If ``reload`` raises an error, the earlier credentials stay in use. Open connections end when ``check`` refuses
their certificate.
"""

from __future__ import annotations

import logging
import math
import os
import re
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal import permissions
from raftcoord._internal.env import wall_ms
from raftcoord._internal.text_files import plain_lines
from raftcoord.errors import ConfigError, NotTrusted
from raftcoord.tls import issued
from raftcoord.tls.principals import Principal, Proof, Role, named_in, this_user
from raftcoord.tls.session import TlsSession, is_expiry

CREDENTIALS_BYTES_MAX: Final = 64 << 10
"""Bytes of a file with a key, a certificate and the trusted authorities, which has about 3 KiB."""


log: Final = logging.getLogger("raftcoord.tls")

VARIABLE: Final = "RAFTCOORD_CREDENTIALS"
"""This variable names the file with the credentials of a client or a participant."""

_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z ]+)-----\n.*?\n-----END \1-----", re.DOTALL)
_PROGRAM_ROLES: Final = (Role.OPERATOR, Role.CLIENT, Role.OBSERVER)
_RENEW: Final = "issue a new one: raftcoord certs issue"
_DAY_MS: Final = 86_400_000

ROTATE: Final = "replace the authority before that date: run `raftcoord certs rotate` in its directory"
NEW_AUTHORITY: Final = (
    "copy the files cluster.yaml* from a node's directory to a new one, and run `raftcoord certs init --new-authority` "
    "there"
)


@dataclass(frozen=True, slots=True)
class Credentials:
    """The contents of a file. ``authorities``: the names of the trusted ones. ``issuer``: the one that issued the
    certificate.

    ``expires_s``: Unix time. ``dialing``, ``nodes`` and ``clients``: for outgoing connections, for ports that only
    accept nodes, and for ports that accept all. A process with a ``token`` has no ports, and no ``issuer``
    and ``serial``.
    """

    principal: Principal
    cluster: str
    expires_s: float
    authorities: tuple[str, ...]
    dialing: ssl.SSLContext
    nodes: ssl.SSLContext | None = None
    clients: ssl.SSLContext | None = None
    issuer: str = ""
    serial: str = ""
    token: str = field(default="", repr=False)

    @property
    def authority_expires_s(self) -> float:
        """When the last of the trusted authorities expires (Unix time)."""
        return _last_expiry_s(self.dialing)


class Keyring:
    """The credentials in the file ``path``. Raises ConfigError if they cannot be used.

    ``warns``: log a warning if they expire soon.
    """

    def __init__(self, path: Path, *, warns: bool = True) -> None:
        self.path: Final = path
        self._seen = self._stamps()
        self.held = _read(path)
        self.revoked = self._read_revoked()
        if self.held.serial in self.revoked:
            raise ConfigError(f"{path} cannot be used: it was revoked; {_RENEW} {self.held.principal}")
        self._trouble = ""
        self._nodes: dict[Principal, float] = {}  # the expiry of the certificate that each node presented last
        self._warn_at_ms = 0
        if warns:
            self.warn_daily()

    def warn_daily(self) -> None:
        """Log the certificates that expire soon, unless that was done in the last day. Processes run for years."""
        if wall_ms() < self._warn_at_ms:
            return
        self._warn_at_ms = wall_ms() + _DAY_MS
        self.refresh()
        held = self.held
        if is_late(held.authority_expires_s):
            log.warning("the certificate authority %s; %s", expiry_text(held.authority_expires_s), ROTATE)
        if held.expires_s and is_late(held.expires_s):
            log.warning("the certificate of %s %s; %s", held.principal, expiry_text(held.expires_s), renewal(self.path))
        for node, expires_s in self._nodes.copy().items():
            _warn_of_node(node, expires_s)

    @property
    def introduction(self) -> dict[str, str]:
        """The fields for a hello that prove the identity of a process without a certificate."""
        return {"token": self.held.token} if self.held.token else {}

    def reload(self) -> None:
        """Read the files again if they have changed. If it raises ConfigError, nothing has changed."""
        seen = self._stamps()
        if seen == self._seen:
            return
        revoked, made = self._read_revoked(), _read(self.path)
        if (made.principal, made.cluster) != (self.held.principal, self.held.cluster):
            raise ConfigError(
                f"{self.path} is for {made.principal} in cluster {made.cluster} now, and was for {self.held.principal} "
                f"in {self.held.cluster}: put the earlier file back"
            )
        self.held, self.revoked, self._seen = made, revoked, seen

    def check(self, proof: Proof) -> None:
        """Raise NotTrusted if a certificate that was accepted earlier is not accepted any more."""
        if proof.issuer not in self.held.authorities:
            raise NotTrusted(f"its certificate was issued by {proof.issuer!r}, which is not trusted any more; {_RENEW}")
        if proof.serial in self.revoked:
            raise NotTrusted(f"its certificate was revoked; {_RENEW} {proof.principal}")
        if proof.expires_s * 1000 <= wall_ms():
            raise NotTrusted(f"its certificate has expired; {_RENEW} {proof.principal}")

    def _stamps(self) -> tuple[object, object]:
        """Values that change when a file is replaced."""
        revoked = self.path.with_name(issued.REVOKED)
        return stamp(self.path), stamp(revoked) if revoked.exists() else None

    def _read_revoked(self) -> dict[str, issued.IssuedCredential]:
        return {each.id: each for each in issued.read(self.path.parent, issued.REVOKED)}

    def refresh(self) -> None:
        """Like ``reload``, but log an error, once. For processes that are not signalled when there is a new file."""
        try:
            self.reload()
        except ConfigError as error:
            if str(error) != self._trouble:
                log.warning("the earlier credentials stay in use: %s", error)
            self._trouble = str(error)

    def dialer(self, node: str = "") -> Callable[[], TlsSession]:
        """Returns a function that calls ``refresh`` and ``dial``."""

        def dial() -> TlsSession:
            self.refresh()
            return self.dial(node)

        return dial

    def dial(self, node: str = "") -> TlsSession:
        """The dialing end of a connection to the node of that name, or to any node of the cluster if it is ""."""

        def prove(certificate: Mapping[str, Any] | None) -> Proof:
            principal, cluster = named_in(certificate or {})
            if cluster != self.held.cluster:
                raise NotTrusted(
                    f"it is in cluster {cluster!r}, and this end is in {self.held.cluster!r}; check the addresses"
                )
            if principal.role is not Role.NODE or (node and principal.name != node):
                wanted = f"node {node!r}" if node else "a node"
                raise NotTrusted(
                    f"its certificate is for {principal}, and not for {wanted}; check the addresses in cluster.yaml"
                )
            proof = self._proof(principal, certificate)
            if self._nodes.get(principal) != proof.expires_s:
                self._nodes[principal] = proof.expires_s
                _warn_of_node(principal, proof.expires_s)
            return proof

        return TlsSession(self.held.dialing, prove, accepts=False)

    def accept_node(self) -> TlsSession:
        """The accepting end of a connection on a port that only accepts nodes."""
        return TlsSession(_required(self.held.nodes), self._proven, accepts=True)

    def accept(self) -> TlsSession:
        """The accepting end of a connection on any other port. The client can send a token instead of a certificate."""
        return TlsSession(_required(self.held.clients), self._proven, accepts=True)

    def _proven(self, certificate: Mapping[str, Any] | None) -> Proof | None:
        if certificate is None:
            return None
        principal, cluster = named_in(certificate)
        if cluster != self.held.cluster:
            raise NotTrusted(
                f"the certificate is for {principal} in cluster {cluster!r}, and this node is in "
                f"{self.held.cluster!r}; issue one for this cluster: raftcoord certs issue"
            )
        return self._proof(principal, certificate)

    def _proof(self, principal: Principal, certificate: Mapping[str, Any] | None) -> Proof:
        proof = _proof(principal, certificate or {})
        self.check(proof)  # the authorities may have changed since the handshake began
        return proof


def _proof(principal: Principal, certificate: Mapping[str, Any]) -> Proof:
    expires_s = float(ssl.cert_time_to_seconds(certificate["notAfter"]))
    return Proof(principal, _name(certificate["issuer"]), expires_s, issued.serial_id(certificate["serialNumber"]))


def _required(context: ssl.SSLContext | None) -> ssl.SSLContext:
    if context is None:
        raise ConfigError(
            "a port needs a certificate, and this process has only a token; issue one: raftcoord certs issue"
        )
    return context


def is_late(expires_s: float) -> bool:
    """Whether credentials that expire then (Unix time) should be renewed now."""
    return expires_s * 1000 - wall_ms() < limits.CERTIFICATE_WARN_MS


def expiry_text(expires_s: float) -> str:
    """``expires on 2027-01-31``, or the same in the past tense."""
    return f"{'expires' if expires_s * 1000 > wall_ms() else 'expired'} on {datetime.fromtimestamp(expires_s, UTC):%F}"


def node_renewal(name: str) -> str:
    """How to renew the certificate of a node that has joined."""
    return f"run `raftcoord node invite {name} --renew` in the directory of the authority"


def renewal(path: Path) -> str:
    """How to renew the certificate in ``path``."""
    role, _, name = path.stem.partition(".")
    if os.access(path.with_name(issued.AUTHORITY), os.F_OK):
        return "run `raftcoord certs renew`"
    if role == Role.NODE.value and os.access(path.parent.parent / "joined", os.F_OK):
        return node_renewal(name)
    return f"run `raftcoord certs renew` in the directory of the authority, and copy the new file to {path}"


def _warn_of_node(node: Principal, expires_s: float) -> None:
    if is_late(expires_s) and expires_s * 1000 > wall_ms():  # otherwise it has left, or its connection fails
        log.warning(
            "%s connected with a certificate that %s; `raftcoord status` shows whether it still needs a renewal",
            *(node, expiry_text(expires_s)),
        )


# -- reading ------------------------------------------------------------------------------------------------------


def stamp(path: Path) -> tuple[int, int, int]:
    """A value that changes with the file. Raises ConfigError."""
    try:
        status = path.stat()
    except OSError as error:
        raise _unreadable(path, error) from None
    return status.st_ino, status.st_mtime_ns, status.st_size


def _unreadable(path: Path, error: OSError) -> ConfigError:
    return ConfigError(f"the credentials {path} cannot be read: {error.strerror}; {_RENEW}")


def _read(path: Path) -> Credentials:
    try:
        mode = permissions.secret_mode_for_others(path)
        with path.open("rb") as file:
            raw = file.read(CREDENTIALS_BYTES_MAX + 1)
    except OSError as error:
        raise _unreadable(path, error) from None
    if mode:
        raise ConfigError(
            f"{path} contains a secret, and other users than its owner can access it ({mode}): "
            f"{permissions.chmod_command(path)}"
        )
    text = plain_lines(raw, path) if len(raw) <= CREDENTIALS_BYTES_MAX else ""
    if not text:
        raise ConfigError(f"{path} contains no credentials; {_RENEW}")
    blocks = [(found[1], found[0]) for found in _BLOCK.finditer(text)]
    certificates = [block for kind, block in blocks if kind == "CERTIFICATE"]
    token = "" if text.startswith("-----") else text.partition("\n")[0]
    try:
        return _with_token(token, certificates) if token else _with_certificate(path, certificates)
    except ssl.SSLError as error:
        if not token and _is_reformatted(raw):
            raise ConfigError(
                f"{path} was saved in a form that OpenSSL cannot read; save it as UTF-8, without indentation and "
                "without empty lines"
            ) from None
        raise ConfigError(f"{path} contains no key with its certificate ({error.reason or error}); {_RENEW}") from None
    except NotTrusted as error:
        why = _add_principal(str(error), path)
        if is_expiry(error):
            why = f"its certificate has expired; {renewal(path)}"
            if _last_expiry_s(_context(ssl.PROTOCOL_TLS_CLIENT, certificates[1:])) * 1000 <= wall_ms():
                why = f"its authority has expired; {NEW_AUTHORITY}"
        raise ConfigError(f"{path} cannot be used: {why}") from None


def _is_reformatted(raw: bytes) -> bool:
    """Whether the file is UTF-16, or has indented or empty lines. OpenSSL reads the key from the file itself."""
    return b"\0" in raw or any(not line[:1].strip() for line in raw.rstrip().splitlines())


def _add_principal(advice: str, path: Path) -> str:
    """Complete the command `raftcoord certs issue` at the end of ``advice`` if the file's name contains
    the principal.
    """
    role, _, name = path.stem.partition(".")
    is_known = name and role in {each.value for each in Role}
    return f"{advice} {role}:{name}" if is_known and advice.endswith("raftcoord certs issue") else advice


def _with_token(token: str, authorities: list[str]) -> Credentials:
    principal, cluster = issued.owner_of(token)
    dialing = _context(ssl.PROTOCOL_TLS_CLIENT, authorities)
    return Credentials(principal, cluster, 0.0, _names(dialing), dialing, token=token)


def _with_certificate(path: Path, certificates: list[str]) -> Credentials:
    authorities = certificates[1:]
    dialing = _context(ssl.PROTOCOL_TLS_CLIENT, authorities, path)
    nodes = _context(ssl.PROTOCOL_TLS_SERVER, authorities, path)
    clients = _context(ssl.PROTOCOL_TLS_SERVER, authorities, path)
    clients.verify_mode = ssl.CERT_OPTIONAL
    own = _test_certificate(path, nodes)
    principal, cluster = named_in(own)
    proof = _proof(principal, own)
    return Credentials(
        principal, cluster, proof.expires_s, _names(dialing), dialing, nodes, clients, proof.issuer, proof.serial
    )


def _context(protocol: int, authorities: list[str], own: Path | None = None) -> ssl.SSLContext:
    if not authorities:
        raise NotTrusted(f"it names no trusted authority below the certificate or the token; {_RENEW}")
    made = ssl.SSLContext(protocol)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.check_hostname = False  # nodes are identified by the name in their certificate, whatever their address is
    made.verify_mode = ssl.CERT_REQUIRED
    if protocol is ssl.PROTOCOL_TLS_SERVER:
        made.num_tickets = 0  # a resumed session would not send a certificate
    made.load_verify_locations(cadata="\n".join(authorities))
    if own is not None:
        made.load_cert_chain(own, password="")  # without a password, OpenSSL would ask for one at the terminal
    return made


def _last_expiry_s(context: ssl.SSLContext) -> float:
    return max((ssl.cert_time_to_seconds(str(each["notAfter"])) for each in context.get_ca_certs()), default=math.inf)


def _names(context: ssl.SSLContext) -> tuple[str, ...]:
    """The names of the trusted authorities."""
    return tuple(sorted(_name(each["subject"]) for each in context.get_ca_certs()))


def _name(parts: Any) -> str:
    """The common name of a subject or an issuer, as ``ssl`` returns it."""
    return str(dict(pair for part in parts for pair in part).get("commonName", "?"))


def _test_certificate(path: Path, accepting: ssl.SSLContext) -> dict[str, Any]:
    """Use the certificate in a connection of this process to itself, and return it as the accepting end sees it.

    Raises NotTrusted with the reason why others would refuse it.
    """
    anyone = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anyone.check_hostname = False
    anyone.verify_mode = ssl.CERT_NONE
    anyone.load_cert_chain(path, password="")
    seen: list[Mapping[str, Any] | None] = []
    ends = (
        TlsSession(anyone, lambda _: None, accepts=False),
        TlsSession(accepting, seen.append, accepts=True),
    )
    dialing, accepted = ends
    dialing.begin()
    while not seen:
        accepted.receive(dialing.take())
        if accepted.has_more:
            dialing.receive(accepted.take())
    return dict(seen[0] or {})


# -- finding ------------------------------------------------------------------------------------------------------


def credentials_of(directory: Path, principal: Principal) -> Path:
    """The file with the credentials of ``principal`` in ``directory``. Raises ConfigError if it is missing."""
    stem = f"{principal.role.value}.{principal.name}"
    for path in (directory / f"{stem}.pem", directory / f"{stem}.token"):
        if path.exists():
            return path
    raise ConfigError(f"there is no certificate {directory / stem}.pem; issue it: raftcoord certs issue {principal}")


def found_credentials(directory: Path) -> Path:
    """The credentials of a program that does not name any: an operator's, else a client's, else an observer's.

    If there are several for a role, those with the name of this user. Raises ConfigError if there are none.
    """
    for role in _PROGRAM_ROLES:
        paths = _files_of(directory, role)
        mine = [path for path in paths if path.name.split(".")[1] == this_user()] if len(paths) > 1 else paths
        if mine:
            return mine[0]
        if paths:
            raise ConfigError(
                f"there are several in {directory}: {', '.join(path.name for path in paths)}; choose one with "
                f"{VARIABLE}=FILE"
            )
    raise ConfigError(
        f"this cluster requires a certificate or a token, and {directory} has none for a program; issue one: "
        f"raftcoord certs issue client:NAME; or say where it is with {VARIABLE}=FILE"
    )


def node_credentials(directory: Path | None) -> Path | None:
    """A node's certificate in ``directory``, or None if there is none or a program has its own credentials.

    The role of a node is sufficient to read the state of the cluster.
    """
    if directory is None or os.environ.get(VARIABLE) or any(_files_of(directory, role) for role in _PROGRAM_ROLES):
        return None
    return next(iter(_files_of(directory, Role.NODE)), None)


def _files_of(directory: Path, role: Role) -> list[Path]:
    return sorted(path for path in directory.glob(f"{role.value}.*") if path.suffix in (".pem", ".token"))


def credentials_for(directory: Path | None, principal: Principal | None = None) -> Path | None:
    """The file with the credentials of a process that does not name any, or None if its cluster does not use TLS.

    ``directory``: Config.tls. The file is that in the environment variable, or else that of ``principal`` in
    ``directory``. For a program, ``principal`` is None.
    """
    if directory is None:
        return None
    if named := os.environ.get(VARIABLE):
        return Path(named)
    return found_credentials(directory) if principal is None else credentials_of(directory, principal)


def keyring_for(
    directory: Path | None, given: str | Path | None = None, principal: Principal | None = None
) -> Keyring | None:
    """The credentials of a client or a participant: those in the file ``given``, or else see ``credentials_for``.

    Raises ConfigError if they belong to another principal than ``principal``, unless that is None.
    """
    path = credentials_for(directory, principal) if given is None else Path(given)
    if path is None:
        return None
    keyring = Keyring(path)
    if principal not in (None, keyring.held.principal):
        raise ConfigError(
            f"{path} is for {keyring.held.principal}, and {principal} needs its own: raftcoord certs issue {principal}"
        )
    return keyring
