"""The authority of a cluster. It issues certificates and tokens, and can be replaced by a new authority.

Its files are in the directory that cluster.yaml names after ``tls:``, on the machine where certificates are issued:

    authority.pem        its private key and certificate; nodes and clients do not need them
    authority.next.pem   the same for the authority that will replace it
    authorities.crt      the trusted authorities
    tokens               the tokens that nodes accept (issued.py)
    issued               the issued certificates
    revoked              the revoked certificates
    ROLE.NAME.pem        the credentials of one principal, which is all that it needs (keyring.py)
    ROLE.NAME.token      the same with a token

An authority is replaced in three steps. After each one, every machine must get its files, and every node must read
them. First all trust both authorities, then the new one issues all certificates, then the old one is no longer trusted.
The files show which step is next, and an interrupted step can be repeated.

Every file is replaced as a whole, and only its owner can access it. No other module imports ``cryptography``.
"""

from __future__ import annotations

import datetime
import fcntl
import ipaddress
import math
import os
import ssl
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftcoord._internal import permissions
from raftcoord._internal.text_files import plain_lines
from raftcoord.errors import ConfigError
from raftcoord.tls import issued
from raftcoord.tls.issued import DAYS, LONGEST_DAYS, IssuedCredential
from raftcoord.tls.keyring import NEW_AUTHORITY, is_late
from raftcoord.tls.principals import Principal, Role, named_in

INVITER: Final = "urn:raftcoord:inviter"
"""The name in the certificate of ``raftcoord node invite``. It is not a principal, so nodes refuse it."""

_EARLY: Final = datetime.timedelta(days=1)
"""Certificates start this long before their issue, because the clocks of other machines can be hours behind."""

_SIGNER, _NEXT, _TRUSTED = issued.AUTHORITY, "authority.next.pem", "authorities.crt"


class RotationStep(NamedTuple):
    """A completed step. ``number``: 1 to 3. ``written``: the files that must be copied to where they are used."""

    number: int
    written: list[Path]


class _Issuer(NamedTuple):
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate


class Authority:
    """The authority in ``directory``. Create it with ``init`` or ``load``."""

    def __init__(self, directory: Path, cluster: str, signer: _Issuer, trusted: list[x509.Certificate]) -> None:
        self._directory = directory
        self._cluster = cluster
        self._signer = signer
        self._trusted = trusted

    @classmethod
    def init(cls, directory: Path, cluster: str) -> Self:
        """Create the authority. Raises ConfigError if there is one."""
        if (directory / _SIGNER).exists():
            raise ConfigError(f"{directory} has an authority already; to replace it: raftcoord certs rotate")
        permissions.make_directory(directory)
        signer = _create_issuer(cluster)
        made = cls(directory, cluster, signer, [signer.certificate])
        made._write(_TRUSTED, _pem(signer.certificate))
        made.create_lists()
        made._write(_SIGNER, _issuer_pem(signer))
        return made

    @classmethod
    def load(cls, directory: Path, cluster: str) -> Self:
        """Read the authority in ``directory``. Raises ConfigError."""
        try:
            signer = _read_issuer(directory / _SIGNER)
            trusted = x509.load_pem_x509_certificates(_read_pem(directory / _TRUSTED))
        except FileNotFoundError:
            raise ConfigError(
                f"{directory} has no authority, which issues certificates; create one: raftcoord certs init. Or run "
                "this on the machine that has it"
            ) from None
        except (OSError, ValueError) as error:
            raise ConfigError(f"the authority in {directory} cannot be read: {error}") from None
        return cls(directory, cluster, signer, trusted)

    def create_lists(self) -> list[Path]:
        """Create ``revoked`` and ``tokens`` if they are missing, so that a deployment can always copy them.

        Returns the new files.
        """
        with self._locked():
            missing = [name for name in (issued.REVOKED, issued.TOKENS) if not (self._directory / name).exists()]
            return [self._write(name, "") for name in missing]

    # -- issuing --------------------------------------------------------------------------------------------------

    def issue(self, principal: Principal, *, days: int = DAYS, hosts: Iterable[str] = ()) -> Path:
        """Issue a certificate with a new key. Returns the file, which replaces the earlier one of ``principal``.

        ``hosts``: the addresses of a node for browsers and Prometheus.
        """
        return self._issue(self._signer, principal, days, hosts)

    def sign(self, principal: Principal, request: str, hosts: Iterable[str], days: int = LONGEST_DAYS) -> str:
        """Issue a certificate for the key of a ``certificate_request``. Returns it with the trusted authorities."""
        return _pem(self._certify(self._signer, principal, _requested_key(request), days, hosts)) + self._trusted_pem()

    @property
    def certificate(self) -> str:
        """The authority's own certificate, as PEM."""
        return _pem(self._signer.certificate)

    @property
    def fingerprint(self) -> bytes:
        """The SHA-256 of that certificate."""
        return self._signer.certificate.fingerprint(hashes.SHA256())

    def inviter_context(self) -> ssl.SSLContext:
        """A server context with a temporary certificate for the name INVITER."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = [x509.UniformResourceIdentifier(INVITER)]
        made = self._leaf(self._signer, "inviter", key.public_key(), 2, names, [ExtendedKeyUsageOID.SERVER_AUTH])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        path = self._write(".inviter", _key_pem(key) + _pem(made))  # ssl reads keys only from files
        try:
            context.load_cert_chain(path)
        finally:
            path.unlink()
        return context

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the lists in the directory.

        A certificate that another process removed from them could not be revoked.
        """
        directory = os.open(self._directory, os.O_RDONLY)
        try:
            fcntl.flock(directory, fcntl.LOCK_EX)
            yield
        finally:
            os.close(directory)

    def issue_token(self, principal: Principal, *, days: int = DAYS) -> Path:
        """Issue a token.

        Returns the file. The nodes accept the token after they have read the file ``tokens`` again.
        """
        expires = _now() + datetime.timedelta(days=days)
        token, made = issued.new_token(principal, self._cluster, int(expires.timestamp()))
        with self._locked():
            self._replace_token(principal, made)
        return self._write(_stem(principal) + ".token", f"{token}\n{self._trusted_pem()}")

    def revoke(self, principal: Principal, *, older: bool = False) -> int:
        """Revoke all certificates and the token of ``principal``. Returns their number.

        ``older``: keep the newest certificate and the token. Nodes refuse the others after they have read ``revoked``
        and ``tokens`` again. Raises ConfigError.
        """
        with self._locked():
            theirs = [each for each in self._issued() if each.principal == principal]  # the newest last
            gone = theirs[:-1] if older else theirs
            revoked = issued.read(self._directory, issued.REVOKED)
            new = [each for each in gone if each not in revoked]
            issued.write(self._directory, issued.REVOKED, [*revoked, *new])
            return len(new) + (0 if older else self._replace_token(principal))

    def _replace_token(self, principal: Principal, *new: IssuedCredential) -> int:
        """Revoke the token of ``principal``, and list ``new`` instead. Returns the number of revoked ones."""
        tokens = issued.read(self._directory, issued.TOKENS)
        theirs = [each for each in tokens if each.principal == principal]
        if theirs or new:
            issued.add_revoked(self._directory, [*map(issued.as_revoked, theirs)])
            issued.write(self._directory, issued.TOKENS, [*(each for each in tokens if each not in theirs), *new])
        return len(theirs)

    def add_revoked(self, credentials: Sequence[IssuedCredential]) -> None:
        """Add revocations that the nodes have, which are missing here after a restore of this directory."""
        with self._locked():
            issued.add_revoked(self._directory, credentials)

    def renew(self, days: int, *, only_due: bool) -> list[Path]:
        """Issue the certificates in this directory again, except revoked ones. Returns their files."""
        return [
            self.issue(_principal_of(each), days=days, hosts=_hosts_in(each))
            for each in list(self._unrevoked())
            if not only_due or is_late(each.not_valid_after_utc.timestamp())
        ]

    def _unrevoked(self) -> Iterator[x509.Certificate]:
        revoked = {each.id for each in issued.read(self._directory, issued.REVOKED)}
        for certificate in map(_own_certificate, self._all(".pem")):
            if issued.serial_id(certificate.serial_number) not in revoked:
                yield certificate

    def is_due(self, principal: Principal) -> bool:
        """Whether ``principal`` needs a new certificate: it has none here, or it was revoked, has expired or
        expires soon.
        """
        try:
            held = _own_certificate(self._directory / (_stem(principal) + ".pem"))
        except FileNotFoundError:
            return True
        revoked = {each.id for each in issued.read(self._directory, issued.REVOKED)}
        return issued.serial_id(held.serial_number) in revoked or is_late(held.not_valid_after_utc.timestamp())

    def _issued(self) -> list[IssuedCredential]:
        """All issued certificates. A directory of an earlier release has no list; then those that are in it."""
        if (self._directory / issued.ISSUED).exists():
            return issued.read(self._directory, issued.ISSUED)
        found = map(_own_certificate, self._all(".pem"))
        return [_entry(_principal_of(each), each) for each in found]

    def _issue(self, signer: _Issuer, principal: Principal, days: int, hosts: Iterable[str]) -> Path:
        key = ec.generate_private_key(ec.SECP256R1())
        made = self._certify(signer, principal, key.public_key(), days, hosts)
        return self._write(_stem(principal) + ".pem", _key_pem(key) + _pem(made) + self._trusted_pem())

    def _certify(
        self, signer: _Issuer, principal: Principal, key: ec.EllipticCurvePublicKey, days: int, hosts: Iterable[str]
    ) -> x509.Certificate:
        names: list[x509.GeneralName] = [
            x509.UniformResourceIdentifier(principal.uri(self._cluster)),
            *map(_host, hosts),
        ]
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if principal.role is Role.NODE:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        made = self._leaf(signer, str(principal), key, days, names, purposes)
        with self._locked():  # before the certificate is written, so that it can be revoked in any case
            issued.write(self._directory, issued.ISSUED, [*self._issued(), _entry(principal, made)])
        return made

    def _leaf(
        self,
        signer: _Issuer,
        subject: str,
        key: ec.EllipticCurvePublicKey,
        days: int,
        names: Iterable[x509.GeneralName],
        purposes: Iterable[x509.ObjectIdentifier],
    ) -> x509.Certificate:
        if signer.certificate.not_valid_after_utc <= _now():
            raise ConfigError(f"the authority in {self._directory} has expired; {NEW_AUTHORITY}")
        until = min(_now() + datetime.timedelta(days=days), signer.certificate.not_valid_after_utc)
        made: x509.Certificate = (
            _builder(_common_name(subject), signer.certificate.subject, key, until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key()), critical=False)
            .sign(signer.key, hashes.SHA256())
        )
        return made

    # -- rotating -------------------------------------------------------------------------------------------------

    @property
    def next_step(self) -> int:
        """The next step of a rotation: 1, 2 or 3."""
        if (self._directory / _NEXT).exists():
            coming = _read_issuer(self._directory / _NEXT).certificate
            return 2 if coming in self._trusted else 1
        return 1 if len(self._trusted) == 1 else 3

    def is_ready(self, issuer: str, trusted: Collection[str]) -> bool:
        """Whether a node has read the files of the previous step.

        ``issuer``: the authority that issued its certificate. ``trusted``: the authorities that it trusts.
        """
        if self.next_step == 2:
            return _name(_read_issuer(self._directory / _NEXT).certificate) in trusted
        return self.next_step == 1 or issuer == _name(self._signer.certificate)

    def rotate(self) -> RotationStep:
        """Carry out the next step. If it raises ConfigError, it can be repeated."""
        number = self.next_step
        return RotationStep(number, [self._trust_both, self._issue_all, self._trust_one][number - 1]())

    def _trust_both(self) -> list[Path]:
        if not (self._directory / _NEXT).exists():
            self._write(_NEXT, _issuer_pem(_create_issuer(self._cluster)))
        self._trusted = [self._signer.certificate, _read_issuer(self._directory / _NEXT).certificate]
        return self._write_trusted()

    def _issue_all(self) -> list[Path]:
        """Issue every certificate again, for the same number of days as before."""
        coming = _read_issuer(self._directory / _NEXT)
        written = []
        for before in self._unrevoked():
            hosts = _hosts_in(before)
            valid = before.not_valid_after_utc - before.not_valid_before_utc - _EARLY
            written.append(
                self._issue(coming, _principal_of(before), max(1, math.ceil(valid / datetime.timedelta(days=1))), hosts)
            )
        (self._directory / _NEXT).replace(self._directory / _SIGNER)
        permissions.sync_name(self._directory / _SIGNER)
        self._signer = coming
        return written

    def _trust_one(self) -> list[Path]:
        self._trusted = [self._signer.certificate]
        return self._write_trusted()

    def _write_trusted(self) -> list[Path]:
        """Write the trusted authorities into the credentials of every principal."""
        written = []
        for path in self._all(".pem", ".token"):
            text = _read_pem(path).decode()
            own, end, _ = (
                text.partition("-----END CERTIFICATE-----\n") if path.suffix == ".pem" else text.partition("\n")
            )
            written.append(self._write(path.name, own + end + self._trusted_pem()))
        self._write(_TRUSTED, self._trusted_pem())  # last, because this completes the step
        return written

    # -- files ----------------------------------------------------------------------------------------------------

    def _all(self, *kinds: str) -> Iterator[Path]:
        """The credentials of all principals."""
        for path in permissions.plain_files(self._directory):
            if path.suffix in kinds and path.name.partition(".")[0] in {role.value for role in Role}:
                yield path

    def _trusted_pem(self) -> str:
        return "".join(map(_pem, self._trusted))

    def _write(self, name: str, text: str) -> Path:
        path = self._directory / name
        try:
            permissions.replace_file(path, text)
        except OSError as error:
            raise ConfigError(f"{path} cannot be written: {error.strerror}") from None
        return path


def new_key() -> str:
    """A private key, as PEM."""
    return _key_pem(ec.generate_private_key(ec.SECP256R1()))


def certificate_request(key: str) -> str:
    """A PKCS #10 request for a ``new_key``. The authority chooses all names."""
    private = serialization.load_pem_private_key(key.encode(), password=None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    request = x509.CertificateSigningRequestBuilder().subject_name(_common_name("node")).sign(private, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM).decode()


def has_same_key(certificate: str, request: str) -> bool:
    """Whether the first certificate in this PEM text was issued for the key of ``request``."""
    return x509.load_pem_x509_certificates(certificate.encode())[0].public_key() == _requested_key(request)


def serial_of(certificate: str) -> str:
    """The id of the first certificate in this PEM text."""
    return issued.serial_id(x509.load_pem_x509_certificates(certificate.encode())[0].serial_number)


def fingerprints_in(path: Path) -> list[bytes]:
    """The SHA-256 of each authority that follows the certificate in a file of credentials."""
    return [each.fingerprint(hashes.SHA256()) for each in x509.load_pem_x509_certificates(_read_pem(path))[1:]]


def _requested_key(request: str) -> ec.EllipticCurvePublicKey:
    with suppress(ValueError):
        parsed = x509.load_pem_x509_csr(request.encode())
        key = parsed.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1" and parsed.is_signature_valid:
            return key
    raise ConfigError("the certificate request is invalid; use the same raftcoord release on both machines")


def _stem(principal: Principal) -> str:
    return f"{principal.role.value}.{principal.name}"


def _read_pem(path: Path) -> bytes:
    return plain_lines(path.read_bytes(), path).encode()


def _own_certificate(path: Path) -> x509.Certificate:
    """The first certificate in a file of credentials. Those of the authorities follow it."""
    return x509.load_pem_x509_certificates(_read_pem(path))[0]


def _principal_of(certificate: x509.Certificate) -> Principal:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = tuple(("URI", uri) for uri in names.get_values_for_type(x509.UniformResourceIdentifier))
    return named_in({"subjectAltName": uris})[0]


def _hosts_in(certificate: x509.Certificate) -> list[str]:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]


def _entry(principal: Principal, certificate: x509.Certificate) -> IssuedCredential:
    expires_s = int(certificate.not_valid_after_utc.timestamp())
    return IssuedCredential(principal, expires_s, issued.serial_id(certificate.serial_number))


def _create_issuer(cluster: str) -> _Issuer:
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"raftcoord {cluster} {_now():%Y-%m-%d} {os.urandom(3).hex()}")
    usage = dict.fromkeys(
        ("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"), False
    )
    made = (
        _builder(name, name, key.public_key(), _now() + datetime.timedelta(days=LONGEST_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(
            x509.KeyUsage(key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False, **usage),
            critical=True,
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _Issuer(key, made)


def _builder(subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, until: datetime.datetime) -> Any:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - _EARLY)
        .not_valid_after(until)
    )


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _name(certificate: x509.Certificate) -> str:
    [name] = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(name.value)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    form, none = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, none).decode()


def _issuer_pem(issuer: _Issuer) -> str:
    return _key_pem(issuer.key) + _pem(issuer.certificate)


def _read_issuer(path: Path) -> _Issuer:
    raw = _read_pem(path)
    key = serialization.load_pem_private_key(raw, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(
            f"{path} contains another kind of key than raftcoord creates; create a new authority in another directory"
        )
    return _Issuer(key, x509.load_pem_x509_certificate(raw))
