"""Finds the signing key that a restored node needs to honour its grants and pass an audit."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from maxwell.errors import ConfigError
from maxwell.market.receipts.key import (
    DATA_VARIABLE,
    KEY_FILE,
    format_public_key,
    install_key,
    key_path,
    node_signer,
    read_private_key,
)

if TYPE_CHECKING:
    from pathlib import Path

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey


class RestoreKey(NamedTuple):
    """The key that the restored node will sign with."""

    public: bytes
    """Empty if the node will generate a key when it starts."""
    to_install: Ed25519PrivateKey | None = None

    def install(self) -> None:
        """Installs the key if this machine does not have it yet.

        Raises:
            ConfigError: MX2011 if another key has appeared since the check.
            OSError: it cannot be written.
        """
        if self.to_install is not None:
            install_key(self.to_install, key_path())
            if _local_key() != self.public:
                raise _occupied()


def check_key(required: bytes, key_file: Path | None, *, new_key: bool) -> RestoreKey:
    """Checks that a backup's signing key is available, without changing anything.

    Args:
        required: the public key recorded in the backup; empty accepts any key.
        key_file: a private key that the user supplied.
        new_key: whether this machine's key is acceptable even if it differs.

    Raises:
        ConfigError: MX2011 if the key is missing or wrong, MX1601 if it is unreadable.
    """
    local = _local_key()
    if key_file is None:
        if new_key or required in (b"", local):
            return RestoreKey(local)
        found = "is a different key" if local else "does not exist"
        raise ConfigError(
            f"the backup requires the signing key {format_public_key(required)}, but {key_path()} "
            f"{found}",
            code="MX2011",
            hint=f"pass the original machine's {KEY_FILE} with --key FILE; if it is lost, "
            "--new-key restores the node but invalidates its grants",
        )
    private = read_private_key(key_file)
    public = private.public_key().public_bytes_raw()
    if required not in (b"", public):
        raise ConfigError(
            f"the backup requires the signing key {format_public_key(required)}, but {key_file} "
            f"is {format_public_key(public)}",
            code="MX2011",
            hint="run `maxwell key --json` on the original machine to find the key's path",
        )
    if local not in (b"", public):
        raise _occupied()
    return RestoreKey(public, None if local else private)


def _local_key() -> bytes:
    return node_signer().public_key if os.path.lexists(key_path()) else b""


def _occupied() -> ConfigError:
    return ConfigError(
        f"refusing to replace the different signing key in {key_path()}",
        code="MX2011",
        hint=f"move that file away, or set {DATA_VARIABLE} to a new directory for both "
        "`maxwell restore` and `maxwell up`",
    )
