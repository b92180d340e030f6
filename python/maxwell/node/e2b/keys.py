"""API keys, and the variables that point an SDK at the endpoint.

A key is a grant's token, or nothing for the operator, encrypted with a key that is derived from the
node's API token. The node therefore stores no keys, a key is useless on the node API, and replacing
the API token revokes them all. A job's key also names the job, and works only while it runs.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_PATTERN: Final = re.compile(r"e2b_((?:[0-9a-f]{2}){20,16384})")
_VERSION: Final = b"v001"
_JOB_KEYS: Final = b"maxwell e2b job keys 1"


class JobKey(NamedTuple):
    """The contents of a job's key."""

    name: str
    registered_s: float
    grant: str
    """The token of a tenant's job."""
    is_trusted: bool
    """Whether the job could use its submitter's key anyway: it is not isolated, or was given it."""


def issue_job_key(node_token: str, job: JobKey) -> str:
    return f"e2b_{cipher(node_token, _JOB_KEYS).encrypt(msgspec.json.encode(job), None).hex()}"


def open_job_key(node_token: str, key: str) -> JobKey | None:
    """Returns None unless this node has issued the key to a job."""
    text = _decrypt(cipher(node_token, _JOB_KEYS), key)
    return None if text is None else msgspec.json.decode(text, type=JobKey)


def issue_key(node_token: str, grant: str = "") -> str:
    """Returns the key of a grant's holder, or of the operator."""
    return f"e2b_{cipher(node_token).encrypt(_VERSION + grant.encode(), None).hex()}"


def open_key(node_token: str, key: str) -> str | None:
    """Returns the `grant` of `issue_key`, or None if this node did not issue the key.

    >>> open_key("a", issue_key("a", "grant")), open_key("b", issue_key("a"))
    ('grant', None)
    """
    text = _decrypt(cipher(node_token), key)
    return None if text is None else text.removeprefix(_VERSION).decode()


def _decrypt(keys: AESSIV, key: str) -> bytes | None:
    if (match := KEY_PATTERN.fullmatch(key)) is None:
        return None
    try:
        return keys.decrypt(bytes.fromhex(match[1]), None)
    except InvalidTag:
        return None


def client_variables(url: str, key: str) -> str:
    """Returns the `NAME=value` lines of a client."""
    return f"E2B_API_KEY={key}\nE2B_API_URL={url}\nE2B_SANDBOX_URL={url}\n"


def cipher(node_token: str, purpose: bytes = b"maxwell e2b keys 1") -> AESSIV:
    """Returns the cipher for one kind of key."""
    return AESSIV(derive_secret(node_token, purpose))


def derive_secret(node_token: str, purpose: bytes) -> bytes:
    """Returns the secret of the cipher for one kind of key."""
    return HKDF(SHA256(), 64, salt=None, info=purpose).derive(node_token.encode())
