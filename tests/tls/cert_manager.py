"""Certificates as cert-manager writes them, and directories as the kubelet mounts them."""

import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftcoord.tls.principals import Principal

DAY_S = 86_400
SERVER_AUTH, CLIENT_AUTH = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
Key = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey


class Issuer(NamedTuple):
    """An authority. ``chain`` has its certificate first, and the root last."""

    key: Key
    chain: tuple[x509.Certificate, ...]

    @property
    def root(self) -> bytes:
        return pem(self.chain[-1])

    def secret(
        self,
        who: str,
        *,
        is_rsa: bool = False,
        usages: Sequence[x509.ObjectIdentifier] = (SERVER_AUTH, CLIENT_AUTH),
        age_s: float = 0,
        left_s: float = 90 * DAY_S,
    ) -> dict[str, bytes]:
        """Return the files of a Secret for ROLE:NAME in the cluster "demo". The certificate has an empty subject."""
        key = rsa.generate_private_key(65537, 2048) if is_rsa else ec.generate_private_key(ec.SECP256R1())
        uri = x509.UniformResourceIdentifier(Principal.parse(who).uri("demo"))
        builder = (
            _builder(x509.Name([]), self.chain[0].subject, key, age_s, left_s, is_authority=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost"), uri]), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False)
        )
        if usages:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        pkcs1 = serialization.PrivateFormat.TraditionalOpenSSL
        return {
            "tls.crt": pem(builder.sign(self.key, hashes.SHA256()), *self.chain[:-1]),
            "tls.key": key.private_bytes(serialization.Encoding.PEM, pkcs1, serialization.NoEncryption()),
            "ca.crt": self.root,
        }


def new_issuer(
    subject: str = "CN=root", parent: Issuer | None = None, *, age_s: float = 0, left_s: float = 3650 * DAY_S
) -> Issuer:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    builder = _builder(name, parent.chain[0].subject if parent else name, key, age_s, left_s, is_authority=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    return Issuer(
        key, (builder.sign(parent.key if parent else key, hashes.SHA256()), *(parent.chain if parent else ()))
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Key, age_s: float, left_s: float, *, is_authority: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    start, end = now - timedelta(seconds=age_s), now + timedelta(seconds=left_s)
    return (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), start, end)
        .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        .add_extension(x509.KeyUsage(True, False, True, False, False, is_authority, False, False, False), critical=True)
    )


def pem(*certificates: x509.Certificate) -> bytes:
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def mount(directory: Path, files: Mapping[str, bytes], mode: int = 0o400) -> Path:
    """Write or replace a volume: each name is a link through ``..data``, which is swapped atomically."""
    directory.mkdir(parents=True, exist_ok=True)
    data, version = directory / "..data", Path(tempfile.mkdtemp(prefix="..2026_", dir=directory))
    for name, content in files.items():
        (version / name).parent.mkdir(exist_ok=True)
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
    old = data.resolve()
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(data)
    for name in {name.partition("/")[0] for name in files}:
        if not os.path.lexists(directory / name):
            (directory / name).symlink_to(f"..data/{name}")
    if old.name != data.name:
        shutil.rmtree(old)
    return directory
