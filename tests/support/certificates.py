"""A certificate authority for tests, and the options that start a MariaDB server with one of its certificates."""

import datetime
import ipaddress
import tempfile
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

VALIDITY = datetime.timedelta(days=3)  # the fault run moves clocks by more than a day
# A default context requires the authority's key usage, and key identifiers.
SIGNING = x509.KeyUsage(
    digital_signature=True,
    key_cert_sign=True,
    crl_sign=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True)
class IssuedCertificate:
    """The PEM files of a certificate, its private key and the authority that signed it."""

    certificate: Path
    key: Path
    authority: Path

    @property
    def mariadb_options(self) -> tuple[str, ...]:
        """For `start_private_mariadb(options=...)`. Add `--require-secure-transport=ON` to refuse clear text."""
        return (f"--ssl-ca={self.authority}", f"--ssl-cert={self.certificate}", f"--ssl-key={self.key}")


class CertificateAuthority:
    """A new authority that keeps its files below `directory`. `certificate` is the file that clients trust."""

    def __init__(self, directory: Path) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="authority-", dir=directory))
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name(self._directory.name)
        root = self._builder(self._name, self._key, is_authority=True).add_extension(SIGNING, critical=True)
        self.certificate = self._directory / "ca.pem"
        self._sign(root, self.certificate)

    def issue(self, *hosts: str) -> IssuedCertificate:
        """A certificate for the given host names and IP addresses. It also serves as a client certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = x509.SubjectAlternativeName([_alternative_name(host) for host in hosts])
        leaf = self._builder(_name(hosts[0]), key, is_authority=False).add_extension(names, critical=False)
        directory = Path(tempfile.mkdtemp(prefix="issued-", dir=self._directory))
        issued = IssuedCertificate(directory / "cert.pem", directory / "key.pem", self.certificate)
        self._sign(leaf, issued.certificate)
        issued.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return issued

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_authority: bool
    ) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - VALIDITY)
            .not_valid_after(now + VALIDITY)
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )

    def _sign(self, builder: x509.CertificateBuilder, path: Path) -> None:
        path.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
