"""Issues a cluster's TLS certificates and NATS credentials.

The servers trust signatures instead of a list of users (NATS's operator mode), so a new machine
changes nothing on the others. All keys derive from one secret, so issuing again revokes nothing.
"""

from __future__ import annotations

import base64
import hmac
import json
from datetime import timedelta
from ipaddress import ip_address
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from maxwell.cluster.transport.bundle import TLS_NAME, Machine
from maxwell.cluster.transport.credentials import encode_nkey
from maxwell.cluster.transport.permissions import node_permissions
from maxwell.util.clock import SYSTEM_CLOCK

LIFETIME: Final = timedelta(days=3653)
_NKEY_PREFIXES: Final = {"operator": b"\x70", "account": b"\x00", "user": b"\xa0"}
_USER_SEED_PREFIX: Final = b"\x95\x00"
_UNLIMITED: Final = {"subs": -1, "data": -1, "payload": -1}


class Authority:
    """Signs with the keys that derive from `secret`."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._now = SYSTEM_CLOCK.utc_now()
        self.cluster_id: Final = self._derive("id").hex()[:12]
        self.env_key: Final = self._derive("environment").hex()

    def credentials(self, name: str) -> str:
        """Returns a node's `.creds` file."""
        allowed, user = node_permissions(name), f"user {name}"
        subjects = {"pub": {"allow": allowed["publish"]}, "sub": {"allow": allowed["subscribe"]}}
        blocks = {
            "NATS USER JWT": self._jwt("account nodes", user, **subjects, **_UNLIMITED),
            "USER NKEY SEED": encode_nkey(_USER_SEED_PREFIX + self._derive(user)),
        }
        return "".join(
            f"-----BEGIN {k}-----\n{v}\n------END {k}------\n" for k, v in blocks.items()
        )

    def trust_settings(self) -> str:
        """Returns the configuration with which a server accepts the nodes' credentials."""
        nodes, system = "account nodes", "account system"
        storage = ("conn", "mem_storage", "disk_storage", "streams", "consumer")
        limits = _UNLIMITED | dict.fromkeys(storage, -1)
        return (
            f'operator: "{self._jwt("operator", "operator")}"\n'
            f"system_account: {self._nkey(system)}\n"
            "resolver: MEMORY\nresolver_preload {\n"
            f'  {self._nkey(system)}: "{self._jwt("operator", system, limits=_UNLIMITED)}"\n'
            f'  {self._nkey(nodes)}: "{self._jwt("operator", nodes, limits=limits)}"\n}}\n'
        )

    def ca_pem(self) -> str:
        """Returns the authority's certificate."""
        signs_certificates = x509.KeyUsage(*(bit == 5 for bit in range(9)))  # RFC 5280, 4.2.1.3
        return self._certificate("ca", signs_certificates)

    def server_pem(self, machine: Machine) -> str:
        """Returns a server's certificate and key, with which it also authenticates to its peers."""
        try:
            host = x509.IPAddress(ip_address(machine.host))
        except ValueError:
            host = x509.DNSName(machine.host)
        role = f"server {machine.name}"
        names = x509.SubjectAlternativeName([host, x509.DNSName(TLS_NAME)])
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        key = self._key(role).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return self._certificate(role, names, x509.ExtendedKeyUsage(uses)) + key.decode()

    def _certificate(self, role: str, *extensions: x509.ExtensionType) -> str:
        signer, key = self._key("ca"), self._key(role).public_key()
        builder = x509.CertificateBuilder(
            x509.Name.from_rfc4514_string(f"CN=ca,O=maxwell-{self.cluster_id}"),
            x509.Name.from_rfc4514_string(f"CN={role[:64]},O=maxwell-{self.cluster_id}"),
            key,
            x509.random_serial_number(),
            self._now - timedelta(days=1),  # The machines' clocks may be behind.
            self._now + LIFETIME,
        ).add_extension(x509.BasicConstraints(ca=role == "ca", path_length=None), critical=True)
        for extension in (
            x509.SubjectKeyIdentifier.from_public_key(key),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
            *extensions,
        ):
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(signer, None).public_bytes(Encoding.PEM).decode()

    def _jwt(self, issuer: str, role: str, **nats: object) -> str:
        nats |= {"type": role.split(maxsplit=1)[0], "version": 2}
        claims = {"iss": self._nkey(issuer), "sub": self._nkey(role), "name": role, "nats": nats}
        parts = ({"typ": "JWT", "alg": "ed25519-nkey"}, claims)
        signed = ".".join(_base64(json.dumps(part).encode()) for part in parts)
        return f"{signed}.{_base64(self._key(issuer).sign(signed.encode()))}"

    def _nkey(self, role: str) -> str:
        prefix = _NKEY_PREFIXES[role.split(maxsplit=1)[0]]
        return encode_nkey(prefix + self._key(role).public_key().public_bytes_raw())

    def _key(self, role: str) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self._derive(role))

    def _derive(self, role: str) -> bytes:
        return hmac.digest(self._secret, role.encode(), "sha256")


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
