"""Encrypts and decrypts model keys.

A key is its terms, encrypted with a secret that is derived from its issuer's token. If another node
held the grant, that node has encrypted the result again, so replacing either token revokes the key.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node.rpc.messages import KeyTerms

if TYPE_CHECKING:
    from collections.abc import Sequence

_PREFIX: Final = "sk-grant-"
KEY_PATTERN: Final = re.compile(rf"{_PREFIX}[\w-]+", re.ASCII)
_NESTED: Final = b"\xc1"
"""Precedes an inner ciphertext. MessagePack never uses this byte."""


@lru_cache(maxsize=1)
def secret_of(node_token: str) -> bytes:
    """Returns the secret of a node's keys, which does not reveal its token."""
    from maxwell.node.e2b.keys import derive_secret

    return derive_secret(node_token, b"maxwell model keys 1")


def new_key(terms: KeyTerms, secret: bytes) -> str:
    """Returns a key that `secret` opens."""
    fields = msgspec.structs.astuple(terms)
    if not terms.discounts:  # Equal terms must give the key that they gave before this field.
        fields = fields[:-1]
    return _encrypt(msgspec.msgpack.encode(fields), secret)


def wrap_key(key: str, secret: bytes) -> str:
    """Returns a key that also needs `secret`."""
    return _encrypt(_NESTED + _ciphertext(key), secret)


def open_key(key: str, secrets: Sequence[bytes]) -> KeyTerms | None:
    """Returns None if the key needs another secret, or is no key."""
    text = _decrypt(_ciphertext(key), secrets)
    if text.startswith(_NESTED):
        text = _decrypt(text.removeprefix(_NESTED), secrets)
    return msgspec.msgpack.decode(text, type=KeyTerms) if text else None


def is_encrypted_with(key: str, secret: bytes) -> bool:
    """Returns whether `secret` is that of the node that held the key's grant."""
    return bool(_decrypt(_ciphertext(key), [secret]))


def _ciphertext(key: str) -> bytes:
    try:
        return urlsafe_b64decode(key.removeprefix(_PREFIX) + "==")
    except ValueError:
        return b""


def _encrypt(text: bytes, secret: bytes) -> str:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    return _PREFIX + urlsafe_b64encode(AESSIV(secret).encrypt(text, None)).decode().rstrip("=")


def _decrypt(ciphertext: bytes, secrets: Sequence[bytes]) -> bytes:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    for secret in secrets:
        with suppress(InvalidTag, ValueError):
            return AESSIV(secret).decrypt(ciphertext, None)
    return b""
