"""Reads a bundle: the directory with which one machine joins a cluster."""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from maxwell.errors import ConfigError

AUTHORITY_FILE: Final = "authority.json"
MANIFEST_FILE: Final = "bundle.json"
CREDS_FILE: Final = "node.creds"
ENV_KEY_FILE: Final = "env.key"
CA_FILE: Final = "ca.pem"
SETTINGS_FILE: Final = "nats.conf"
TLS_NAME: Final = "nats.maxwell.invalid"
"""A name in every server's certificate, so that nodes can verify a server at a new address."""
_HINT: Final = "use a whole copy of one machine's directory from `maxwell cluster init`"


class Machine(msgspec.Struct, frozen=True):
    """A node's machine. Its NATS server, if any, serves nodes on `port` and peers on the next."""

    name: str
    host: str
    port: int

    def address(self, offset: int = 0) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port + offset}"


class Manifest(msgspec.Struct, frozen=True):
    """Names a bundle's cluster and node, and the machines that run NATS servers."""

    cluster_id: str
    name: str
    servers: list[Machine]


class Bundle(NamedTuple):
    """One machine's bundle."""

    path: Path
    manifest: Manifest

    @property
    def server(self) -> Machine | None:
        """This machine, if it runs a NATS server."""
        return next((s for s in self.manifest.servers if s.name == self.manifest.name), None)

    @property
    def is_replicated(self) -> bool:
        return len(self.manifest.servers) > 1

    @property
    def url(self) -> str:
        """The servers' URLs. This machine's is last, as its name may resolve to loopback here."""
        servers = sorted(self.manifest.servers, key=lambda server: server == self.server)
        return ",".join(f"tls://{server.address()}" for server in servers)

    def tls_context(self) -> ssl.SSLContext:
        """Returns a context that trusts only the cluster's authority, or raises `ConfigError`."""
        try:
            return ssl.create_default_context(cafile=self.path / CA_FILE)
        except OSError as error:
            raise ConfigError(
                f"failed to load {self.path / CA_FILE}: {error.strerror}", hint=_HINT
            ) from error


def has_credentials(directory: Path) -> bool:
    """Returns whether a directory is a bundle, or holds a cluster's authority."""
    if os.path.exists(directory / AUTHORITY_FILE):
        return any(directory.glob(f"*/{CREDS_FILE}")) or directory.name == "maxwell-cluster"
    return all(os.path.exists(directory / name) for name in (MANIFEST_FILE, CREDS_FILE))


def load_bundle(directory: str) -> Bundle:
    """Reads a bundle's manifest; raises `ConfigError` if the bundle is incomplete or exposed."""
    path = Path(directory).absolute()
    try:
        manifest = msgspec.json.decode((path / MANIFEST_FILE).read_bytes(), type=Manifest)
        bundle = Bundle(path, manifest)
        files = [CREDS_FILE, ENV_KEY_FILE, *([SETTINGS_FILE] if bundle.server else [])]
        readable = [name for name in files if (path / name).stat().st_mode & 0o004]
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(f"--join: invalid bundle {path}: {error}", hint=_HINT) from error
    if readable and path.stat().st_mode & 0o001:  # Other users may also enter the directory.
        raise ConfigError(
            f"--join: every user can read {path / readable[0]}", hint=f"run `chmod 700 {path}`"
        )
    return bundle
