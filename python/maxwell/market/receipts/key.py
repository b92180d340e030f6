"""Loads or creates the node's signing key.

The Ed25519 key is created on first use and stored as unencrypted PKCS #8 PEM, readable only by its
owner, in the user's data directory or `MAXWELL_DATA_DIR`. An unreadable key is an error and is
never replaced, because auditors who pinned it would reject later runs.
"""

from __future__ import annotations

import codecs
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import platformdirs
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
    load_pem_public_key,
)

from maxwell.errors import ConfigError
from maxwell.market.receipts.cose import KEY_BYTES, Signer
from maxwell.util.durability import sync_name

if TYPE_CHECKING:
    from collections.abc import Mapping

DATA_VARIABLE: Final = "MAXWELL_DATA_DIR"
KEY_FILE: Final = "node.key"
PREFIX: Final = "ed25519:"
_FILE_BYTES_MAX: Final = 4_096
_GROUP_OTHER_BITS: Final = stat.S_IRWXG | stat.S_IRWXO


def key_path(environ: Mapping[str, str] | None = None) -> Path:
    """Returns the path of the node's key, which may not exist yet."""
    override = (os.environ if environ is None else environ).get(DATA_VARIABLE)
    directory = Path(override) if override else platformdirs.user_data_path("maxwell")
    return directory / KEY_FILE


def node_signer(path: Path | None = None) -> Signer:
    """Returns a signer for the node's key, creating the key on first use.

    Args:
        path: the key file; `key_path()` by default.

    Raises:
        ConfigError: MX1601 if the key cannot be read or created, or is not a private Ed25519 key.
    """
    return Signer(node_key(path))


def run_signer() -> tuple[Signer, str | None]:
    """Returns the signer for a run and an optional warning for its report.

    Falls back to an ephemeral key if the default data directory is unusable, as in a container
    without a home directory.

    Raises:
        ConfigError: MX1601 if an existing key or an explicitly configured directory is unusable.
    """
    try:
        return node_signer(), None
    except ConfigError as error:
        if os.environ.get(DATA_VARIABLE) or os.path.lexists(key_path()):
            raise
        text = f"{error.message}: this run's receipts are signed with a temporary key; {error.hint}"
        return Signer(Ed25519PrivateKey.generate()), text


def node_key(path: Path | None = None) -> Ed25519PrivateKey:
    """Like `node_signer`, but returns the private key, for signing formats other than COSE.

    Callers must prefix each message with their own domain separator.
    """
    path = key_path() if path is None else path
    try:
        if not path.exists():
            install_key(Ed25519PrivateKey.generate(), path)
        return _read(path)
    except OSError as error:
        raise _key_error(
            path,
            f"cannot be read or made: {error.strerror}",
            f"set {DATA_VARIABLE} to a writable directory",
        ) from error


def format_public_key(public_key: bytes) -> str:
    """Formats a public key as `ed25519:` followed by hex digits."""
    return PREFIX + public_key.hex()


def read_public_key(text: str) -> bytes:
    """Reads a public key: 64 hexadecimal digits, with or without `ed25519:`, or a PEM file.

    Raises:
        ConfigError: MX1601 if the input is not an Ed25519 public key.
    """
    with suppress(ValueError):
        key = bytes.fromhex(text.removeprefix(PREFIX))
        if len(key) == KEY_BYTES:
            return key
    path = Path(text)
    hint = f"pass a PEM file or the key from `maxwell key` ({PREFIX} and 64 hexadecimal digits)"
    try:
        with path.open("rb") as file:
            key = load_pem_public_key(file.read(_FILE_BYTES_MAX))
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"invalid public key {text!r}", code="MX1601", hint=hint) from error
    if not isinstance(key, Ed25519PublicKey):
        raise ConfigError(
            f"invalid public key {text!r}: expected Ed25519", code="MX1601", hint=hint
        )
    return key.public_bytes_raw()


def read_private_key(path: Path) -> Ed25519PrivateKey:
    """Reads a copy of a signing key from a file or pipe, whatever its permissions.

    Raises:
        ConfigError: MX1601 if it is unreadable or not a private Ed25519 key.
    """
    hint = f"copy {KEY_FILE} from the original machine; `maxwell key --json` shows its path"
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_BYTES_MAX)
    except OSError as error:
        raise _key_error(path, f"cannot be read: {error.strerror}", hint) from error
    return _parse(data.removeprefix(codecs.BOM_UTF8), path, hint)


def install_key(key: Ed25519PrivateKey, path: Path) -> None:
    """Writes a key atomically with mode 0600. An existing key is left in place.

    Raises:
        OSError: the key file cannot be written.
    """
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    # A temporary file has mode 0600.
    with tempfile.NamedTemporaryFile(prefix=f".{path.name}.", dir=path.parent) as file:
        file.write(pem)
        file.flush()
        os.fsync(file.fileno())
        with suppress(FileExistsError):
            os.link(file.name, path)
    sync_name(path)


def _read(path: Path) -> Ed25519PrivateKey:
    # Without O_NONBLOCK, opening a FIFO would block until it has a writer.
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        mode = os.fstat(descriptor).st_mode
        if not stat.S_ISREG(mode):
            raise _key_error(
                path, "is not a regular file", "rename or remove it to generate a new key"
            )
        if mode & _GROUP_OTHER_BITS:
            raise _key_error(path, "is accessible to other users", f"chmod 600 {path}")
        data = os.read(descriptor, _FILE_BYTES_MAX)
    finally:
        os.close(descriptor)
    return _parse(data, path, "restore the key from a backup, or rename it to generate a new key")


def _parse(data: bytes, path: Path, hint: str) -> Ed25519PrivateKey:
    try:
        key = load_pem_private_key(data, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise _key_error(path, "is not a private key", hint) from error
    if not isinstance(key, Ed25519PrivateKey):
        raise _key_error(path, "is not an Ed25519 key", hint)
    return key


def _key_error(path: Path, what: str, hint: str) -> ConfigError:
    return ConfigError(f"the node's key {what}: {path}", code="MX1601", hint=hint)
