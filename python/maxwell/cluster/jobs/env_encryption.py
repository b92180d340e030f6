"""Encrypts jobs' environment variables before they enter NATS.

A ciphertext is the base64 of a random nonce and the output of ChaCha20-Poly1305. The first key in
the operator's file encrypts, and every key decrypts. The file is read for each use, so rotating a
key needs no restart.
"""

from __future__ import annotations

import base64
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec.structs import replace

from maxwell.cluster.transport.env_keys import ENV_KEY_VARIABLE, load_keys
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.models import Submission

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from maxwell.cluster.core.reconciler import Reconciler
    from maxwell.cluster.core.state_schema import JobRow

_NONCE_BYTES: Final = 12
_PLAIN: Final = b" "
"""Precedes an unencrypted message. No ciphertext has this byte."""
_PURPOSE: Final = b"maxwell job environment"


class EnvEncryption:
    """Encrypts and decrypts with the keys in `key_file`, which is empty if there is none.

    Methods raise `NodeError` (MX2035) if this node lacks the key that they need.
    """

    def __init__(self, reconciler: Reconciler, key_file: str) -> None:
        self._reconciler = reconciler
        self._key_file = key_file

    def encrypt_row(self, row: JobRow) -> JobRow:
        """Moves the variables of a new job or batch template to `encrypted_env`, if required."""
        if not self._is_configured():
            return row
        work = msgspec.json.decode(row.work, type=Submission)
        if not (env := (work.process or {}).pop("env", None)):
            return row
        encrypted = self._encrypt(msgspec.json.encode(env)).decode()
        return replace(row, work=msgspec.json.encode(work).decode(), encrypted_env=encrypted)

    def submission_of(self, row: JobRow) -> Submission:
        """Returns a job's submission with all its variables. Those in `work` take precedence."""
        work = msgspec.json.decode(row.work, type=Submission)
        if row.encrypted_env and work.process is not None:
            env = msgspec.json.decode(self._decrypt(row.encrypted_env.encode()))
            work.process["env"] = env | cast("dict[str, str]", work.process.get("env", {}))
        return work

    def encrypt_json(self, text: str) -> str:
        """Encrypts a JSON object that has variables."""
        return self._encrypt(text.encode()).decode()

    def decrypt_json(self, text: str) -> str:
        """Reverses `encrypt_json`, and returns an unencrypted object as it is."""
        return text if text.startswith("{") else self._decrypt(text.encode()).decode()

    def encrypt_message(self, data: bytes) -> bytes:
        """Encrypts bytes for a peer, if encryption is in use."""
        return self._encrypt(data) if self._is_configured() else _PLAIN + data

    def decrypt_message(self, data: bytes) -> bytes:
        """Reverses `encrypt_message`."""
        return data.removeprefix(_PLAIN) if data.startswith(_PLAIN) else self._decrypt(data)

    def key_check(self) -> str:
        """Returns a ciphertext for a peer's `require_key`; empty if encryption is not in use."""
        return self._encrypt(b"").decode() if self._is_configured() else ""

    def require_key(self, key_check: str) -> None:
        """Checks that this node can decrypt what a peer is about to send."""
        if key_check:
            self._decrypt(key_check.encode())

    async def encrypt_stream(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Encrypts a forwarded submission, as one line per chunk."""
        async for chunk in chunks:
            yield self._encrypt(chunk) + b"\n"

    async def decrypt_stream(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Reverses `encrypt_stream`, wherever its output was split."""
        rest = b""
        async for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                yield self._decrypt(line)

    def _is_configured(self) -> bool:
        """Returns whether any member has a key, which obliges all of them to encrypt."""
        nodes = self._reconciler.nodes.values()
        return bool(self._key_file) or any(n.has_env_key and not n.is_removed for n in nodes)

    def _encrypt(self, data: bytes) -> bytes:
        nonce = secrets.token_bytes(_NONCE_BYTES)
        cipher = ChaCha20Poly1305(self._keys()[0])
        return base64.b64encode(nonce + cipher.encrypt(nonce, data, _PURPOSE))

    def _decrypt(self, text: bytes) -> bytes:
        for key in self._keys():
            with suppress(InvalidTag, ValueError):
                data, cipher = base64.b64decode(text), ChaCha20Poly1305(key)
                return cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], _PURPOSE)
        raise self._key_error(f"{ENV_KEY_VARIABLE} names a file with a different key")

    def _keys(self) -> list[bytes]:
        if not self._key_file:
            raise self._key_error(f"{ENV_KEY_VARIABLE} is not set")
        try:
            return load_keys(self._key_file)
        except ConfigError as error:  # The fault is this node's, so another may run the job.
            raise self._key_error(error.message) from None

    def _key_error(self, detail: str) -> NodeError:
        return NodeError(
            f"node {self._reconciler.name} lacks the key for the job's environment variables: "
            f"{detail}",
            code="MX2035",
            hint=f"start every node with {ENV_KEY_VARIABLE} set to a copy of the same key file",
        )
