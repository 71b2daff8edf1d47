"""The directory that `kvorum init` writes, and the certificate authority (CA) in it.

    ca.pem           the trust bundle: one CA, or two while the CA is being replaced
    ca.key           the key that signs; ca.previous.key during a replacement
    nodes/NAME.pem   a member's certificate, with its key in NAME.key
    clients/NAME.pem likewise for a client

`kvorum.tools.install.bundles` packs these files for each machine.

Only the commands that need it import this module, because `cryptography` is slow to load.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum.core import limits
from kvorum.system.files import AtomicFiles, read_bytes
from kvorum.tools.errors import FileError, UsageError, file_errors

NODES: Final = "nodes"
CLIENTS: Final = "clients"
CA_LIFETIME: Final = timedelta(days=3_650)
_CLOCK_SKEW: Final = timedelta(minutes=5)
_COMMON_NAME_CHARS_MAX: Final = 64

_Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """What a certificate in the directory is for; `kind` is "ca", "node" or "client"."""

    kind: str
    path: str
    names: tuple[str, ...]
    issuer: str
    expires: str


class Authority:
    """Issues and renews the certificates in a directory. Failures are `FileError`s."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._bundle = directory / "ca.pem"
        self._key = directory / "ca.key"
        self._previous_key = directory / "ca.previous.key"

    def create(self, cluster: str) -> None:
        """Create the first CA."""
        key, certificate = _new_ca(cluster)
        write_files({self._key: _key_pem(key), self._bundle: _pem([certificate])}, replace=False)

    def issue_node(self, name: str, hosts: Iterable[str], lifetime_s: float) -> CertificateInfo:
        """Issue a member's certificate; an existing one is an error."""
        names = [_host_name(host) for host in dict.fromkeys((name, *hosts))]
        return self._issue(
            self._directory / NODES / f"{name}.pem", names, lifetime_s, replace=False
        )

    def issue_client(self, name: str, lifetime_s: float) -> CertificateInfo:
        """Issue a client's certificate; an existing one is an error."""
        # Raft accepts a caller by the names in its certificate, so this must not be a member's.
        names = [x509.UniformResourceIdentifier(f"urn:kvorum:client:{name}")]
        path = self._directory / CLIENTS / f"{name}.pem"
        return self._issue(path, names, lifetime_s, replace=False)

    def discard(self, folder: str, name: str) -> None:
        """Delete a certificate and its key, so that it is not renewed."""
        with file_errors("delete", "DIRECTORY"):
            for suffix in ("pem", "key"):
                (self._directory / folder / f"{name}.{suffix}").unlink(missing_ok=True)

    def covers(self, name: str, host: str) -> bool:
        """Return whether a node has a certificate that names `host`."""
        path = self._directory / NODES / f"{name}.pem"
        return path.exists() and _host_name(host) in _names(_load_certificates(path)[0])

    def renew(
        self, wanted: Iterable[str], hosts: Iterable[str], lifetime_s: float
    ) -> list[CertificateInfo]:
        """Replace the named certificates, or all, and their keys; `hosts` are further names."""
        leaves, wanted, added = self._leaves(), set(wanted), [_host_name(host) for host in hosts]
        for name in sorted(wanted - {path.stem for path in leaves}):
            raise UsageError(f"{self._directory} has no certificate named {name}", field="NAME")
        chosen = {path: leaf for path, leaf in leaves.items() if not wanted or path.stem in wanted}
        issuers = {ca.subject for ca in _load_certificates(self._bundle)}
        for path, certificate in chosen.items():
            if certificate.issuer not in issuers:
                raise FileError(
                    f"{path} is not from a CA in {self._bundle}, and would lose its key",
                    field="DIRECTORY",
                    hint="move it away, or name the certificates to renew",
                )
        renewed = []
        for path, certificate in chosen.items():
            names = [*_names(certificate), *(added if path.parent.name == NODES else ())]
            renewed.append(self._issue(path, dict.fromkeys(names), lifetime_s, replace=True))
        return renewed

    def add_ca(self) -> CertificateInfo:
        """Add a new CA to the bundle, and sign with it from now on."""
        old_key, old = self._signer(self._key)
        if self._previous() is not None:
            raise UsageError(
                "the CA is already being replaced", hint="finish with `kvorum certs drop-ca`"
            )
        key, certificate = _new_ca(_common_name(old.subject).partition(" ")[0])
        # In this order, the command can be repeated after an interruption at any point.
        files = {
            self._bundle: _pem([*_load_certificates(self._bundle), certificate]),
            self._previous_key: _key_pem(old_key),
            self._key: _key_pem(key),
        }
        write_files(files, replace=True)
        return _info(self._bundle, certificate, "ca")

    def drop_ca(self) -> CertificateInfo:
        """Remove the CA that `add_ca` replaced, unless a certificate here still needs it."""
        old = self._previous()
        if old is None:
            raise UsageError("there is no previous CA", hint="start with `kvorum certs add-ca`")
        if stale := [path for path, leaf in self._leaves().items() if leaf.issuer == old.subject]:
            raise UsageError(
                f"{len(stale)} certificates are still from the previous CA, such as {stale[0]}",
                hint="run `kvorum certs renew` and distribute the files first",
            )
        kept = [one for one in _load_certificates(self._bundle) if one != old]
        write_files({self._bundle: _pem(kept)}, replace=True)
        with file_errors("delete", "DIRECTORY"):
            self._previous_key.unlink()
        return _info(self._bundle, old, "ca")

    def certificates(self) -> list[CertificateInfo]:
        """Describe the CAs and the issued certificates."""
        authorities = [_info(self._bundle, one, "ca") for one in _load_certificates(self._bundle)]
        return authorities + [_info(path, one) for path, one in self._leaves().items()]

    def _leaves(self) -> dict[Path, x509.Certificate]:
        folders = (self._directory / NODES, self._directory / CLIENTS)
        paths = [path for folder in folders for path in sorted(folder.glob("*.pem"))]
        return {path: _load_certificates(path)[0] for path in paths}

    def _certificate_of(self, key: _Key) -> x509.Certificate | None:
        public = key.public_key()
        return next(
            (ca for ca in _load_certificates(self._bundle) if ca.public_key() == public), None
        )

    def _signer(self, path: Path) -> tuple[_Key, x509.Certificate]:
        key = _load_key(path)
        certificate = self._certificate_of(key)
        if certificate is None:
            raise FileError(f"{self._bundle} has no certificate for {path}", field="DIRECTORY")
        return key, certificate

    def _previous(self) -> x509.Certificate | None:
        if not self._previous_key.exists():
            return None
        previous = self._certificate_of(_load_key(self._previous_key))
        return None if previous == self._signer(self._key)[1] else previous

    def _issue(
        self, path: Path, names: Iterable[x509.GeneralName], lifetime_s: float, *, replace: bool
    ) -> CertificateInfo:
        signer, ca = self._signer(self._key)
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        if ca.not_valid_after_utc <= now:
            raise UsageError("the CA has expired", hint="replace it with `kvorum certs add-ca`")
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if path.parent.name == NODES:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        until = min(now + timedelta(seconds=lifetime_s), ca.not_valid_after_utc)
        certificate = (
            _builder(_subject(path.stem), key, until, is_ca=False)
            .issuer_name(ca.subject)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(_key_identifier(signer, ca), critical=False)
            .sign(signer, hashes.SHA256())
        )
        files = {path.with_suffix(".key"): _key_pem(key), path: _pem([certificate])}
        write_files(files, replace=replace)
        return _info(path, certificate)


def expiry_s(path: Path) -> int:
    """Return the Unix time at which the certificate in a file ends."""
    return int(_load_certificates(path)[0].not_valid_after_utc.timestamp())


def write_files(files: Mapping[Path, bytes], *, replace: bool) -> None:
    """Write files durably, then rename them in order. Only `*.pem` is readable by other users.

    Raises:
        FileError: one cannot be written, or exists and `replace` is False.
    """
    for path in () if replace else files:
        if os.path.lexists(path):
            raise FileError(f"{path} already exists", hint="`kvorum certs renew` replaces it")
    with file_errors("write", "DIRECTORY"), AtomicFiles(is_shared=True, replace=replace) as staged:
        for path, content in files.items():
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with staged.create(path, 0o600) as file:
                _set_access(file.fileno(), path)
                file.write(content)


def _set_access(fd: int, path: Path) -> None:
    """Keep the owner and mode of a replaced file, so that its node can still read it."""
    try:
        old = path.stat()
    except FileNotFoundError:
        os.fchmod(fd, 0o644 if path.suffix == ".pem" else 0o600)
        return
    os.fchmod(fd, old.st_mode & 0o777)
    with contextlib.suppress(PermissionError):
        os.fchown(fd, old.st_uid, old.st_gid)


def _new_ca(cluster: str) -> tuple[_Key, x509.Certificate]:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(f"{cluster:.48} CA {secrets.token_hex(4)}")  # unique within a bundle
    builder = _builder(subject, key, datetime.now(UTC) + CA_LIFETIME, is_ca=True)
    return key, builder.issuer_name(subject).sign(key, hashes.SHA256())


def _builder(
    subject: x509.Name, key: _Key, until: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Start a certificate with the extensions that strict X.509 verification requires."""
    usage = x509.KeyUsage(
        digital_signature=True, key_cert_sign=is_ca, crl_sign=is_ca, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False,
        decipher_only=False,
    )  # fmt: skip
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _CLOCK_SKEW)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _key_identifier(key: _Key, ca: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    try:
        own = ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_COMMON_NAME_CHARS_MAX])])


def _common_name(name: x509.Name) -> str:
    return next((str(one.value) for one in name.get_attributes_for_oid(NameOID.COMMON_NAME)), "")


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.removesuffix("."))


def _names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return [*certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    except x509.ExtensionNotFound:
        return [x509.DNSName(_common_name(certificate.subject).encode("ascii", "replace").decode())]


def _info(path: Path, certificate: x509.Certificate, kind: str = "") -> CertificateInfo:
    return CertificateInfo(
        kind or path.parent.name.removesuffix("s"),
        str(path),
        tuple(str(name.value) for name in _names(certificate)),
        _common_name(certificate.issuer),
        certificate.not_valid_after_utc.strftime("%Y-%m-%dT%H:%M:%SZ"),
    )


def _load_certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(_read(path))
    except ValueError as error:
        raise FileError(f"{path} is not a PEM certificate", field="DIRECTORY") from error


def _load_key(path: Path) -> _Key:
    with contextlib.suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = serialization.load_pem_private_key(_read(path), password=None)
        if isinstance(key, _Key):
            return key
    raise FileError(f"{path} is not an unencrypted EC or RSA key in PEM", field="DIRECTORY")


def _read(path: Path) -> bytes:
    with file_errors("read", "DIRECTORY"):
        return read_bytes(path, limits.PEM_FILE_BYTES_MAX, "DIRECTORY")


def _pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(one.public_bytes(serialization.Encoding.PEM) for one in certificates)


def _key_pem(key: _Key) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
