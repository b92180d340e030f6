"""Validates the operator's SSH keys, and writes the files of `maxwell-ssh.service`."""

from __future__ import annotations

import base64
import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.layout import Problem
from maxwell.util.durability import sync_path
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.node_image.runtime.layout import Layout

RSA_BITS_MIN: Final = 2_048
_KEY_TYPES: Final = {
    "ssh-ed25519",
    "ssh-rsa",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "sk-ecdsa-sha2-nistp256@openssh.com",
    "sk-ssh-ed25519@openssh.com",
}
_HINT: Final = "paste the whole line from the key's .pub file"


def parse_public_key(line: str) -> str:
    """Returns the type and the data of an OpenSSH public key, without its comment.

    Raises:
        ConfigError: sshd would not accept the key. The message does not quote it.
    """
    if "PRIVATE KEY" in line or line.startswith("PuTTY-User-Key"):
        raise ConfigError("expected a public key, found a private key", hint=_HINT)
    if "BEGIN SSH2" in line:
        raise ConfigError("not in OpenSSH format", hint="convert it with `ssh-keygen -i -f FILE`")
    kind, data, *comment = [*line.split(), "", ""]
    if kind not in _KEY_TYPES:
        raise ConfigError("expected an Ed25519, ECDSA or RSA key without options", hint=_HINT)
    if any(word.startswith("AAAA") for word in comment):
        raise ConfigError("found two keys on one line", hint='write ["KEY", "KEY"]')
    try:
        encoded = base64.b64encode(base64.b64decode(data, validate=True)).decode()
        key = serialization.load_ssh_public_key(f"{kind} {encoded}".encode())
    except ValueError, NotImplementedError, UnsupportedAlgorithm:
        raise ConfigError("the key is truncated or damaged", hint=_HINT) from None
    if isinstance(key, RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        message = f"an RSA key needs at least {RSA_BITS_MIN:,} bits"
        raise ConfigError(message, hint="create a new key with `ssh-keygen`")
    return f"{kind} {encoded}"


def install_keys(layout: Layout, keys: Sequence[str]) -> tuple[str, list[Problem]]:
    """Lets the holders of `keys` log in, and returns the host key's fingerprint and any problems.

    The server starts only if there are keys.
    """
    authorized = layout.ssh_directory / "authorized_keys"
    if not keys:
        authorized.unlink(missing_ok=True)
        return "", []
    key, problems = _load_or_create_host_key(layout.ssh_host_key)
    layout.ssh_directory.mkdir(mode=0o700, exist_ok=True)
    put_file(layout.ssh_directory / "host_key", _private_bytes(key), secret=True)
    put_file(authorized, "".join(f"{line}\n" for line in keys).encode(), secret=True)
    public = key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    digest = hashlib.sha256(base64.b64decode(public.split()[1])).digest()
    return f"SHA256:{base64.b64encode(digest).decode().rstrip('=')}", problems


def _load_or_create_host_key(path: Path) -> tuple[Ed25519PrivateKey, list[Problem]]:
    """Returns a key even if the state partition is unusable, so that the operator can repair it."""
    with suppress(OSError, ValueError, TypeError, UnsupportedAlgorithm):
        stored = serialization.load_ssh_private_key(path.read_bytes(), None)
        if isinstance(stored, Ed25519PrivateKey):
            return stored, []
    key = Ed25519PrivateKey.generate()
    try:
        message = "the SSH host key was corrupt, and has been replaced" if path.exists() else ""
        path.parent.mkdir(parents=True, exist_ok=True)
        put_file(path, _private_bytes(key), secret=True)
        sync_path(path.parent)
        sync_path(path.parent.parent)
    except OSError as error:
        message = f"failed to store the SSH host key, so it lasts for one boot: {error.strerror}"
    hint = "compare the fingerprint that ssh reports with the one above"
    return key, [Problem("MX2224", message, hint)] if message else []


def _private_bytes(key: Ed25519PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )
