"""A node authenticates to a real NATS server with an NKey, a JWT or a client certificate."""

from __future__ import annotations

import asyncio
import base64
import json
import shutil
import subprocess
from binascii import crc_hqx
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.credentials import parse_credentials
from maxwell.cluster.transport.join_option_validation import check_join
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import ConfigError, NodeError

OPERATOR, ACCOUNT, USER = 14 << 3, 0, 20 << 3
"""NKey prefix bytes, which these tests also use to derive each key."""


def private_key(role: int) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(bytes([role]) * 32)


def nkey(raw: bytes) -> str:
    return base64.b32encode(raw + crc_hqx(raw, 0).to_bytes(2, "little")).decode().rstrip("=")


def public_key(role: int) -> str:
    return nkey(bytes([role]) + private_key(role).public_key().public_bytes_raw())


def jwt(issuer: int, subject: int, **nats: object) -> str:
    def encode(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"iss": public_key(issuer), "sub": public_key(subject), "nats": nats | {"version": 2}}
    parts = ({"typ": "JWT", "alg": "ed25519-nkey"}, claims)
    signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
    return (signed + b"." + encode(private_key(issuer).sign(signed))).decode()


SEED = nkey(b"\x95\x00" + private_key(USER).private_bytes_raw())


def check_requires(url: str, **variables: Path) -> None:
    async def join() -> None:
        await (await connect(url, "a")).close()

    with pytest.raises(NodeError):
        asyncio.run(join())
    with pytest.MonkeyPatch.context() as patch:
        for name, path in variables.items():
            patch.setenv(name, str(path))
        asyncio.run(join())


def test_nkey(tmp_path: Path) -> None:
    (path := tmp_path / "user.nk").write_text(f"{SEED}\n")
    settings = f"authorization {{ users: [{{ nkey: {public_key(USER)} }}] }}"
    with LocalServer(tmp_path, settings=settings) as server:
        check_requires(server.url, MAXWELL_NATS_CREDS=path)


def test_credentials_file(tmp_path: Path) -> None:
    (path := tmp_path / "user.creds").write_text(
        f"-----BEGIN NATS USER JWT-----\n{jwt(ACCOUNT, USER, type='user', subs=-1)}\n"
        "------END NATS USER JWT------\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{SEED}\n------END USER NKEY SEED------\n"
    )
    account = jwt(OPERATOR, ACCOUNT, type="account", limits={"conn": -1, "subs": -1})
    settings = f"""
        operator: "{jwt(OPERATOR, OPERATOR, type="operator")}"
        system_account: {public_key(ACCOUNT)}
        resolver: MEMORY
        resolver_preload: {{ {public_key(ACCOUNT)}: "{account}" }}
    """
    with LocalServer(tmp_path, settings=settings) as server:
        check_requires(server.url, MAXWELL_NATS_CREDS=path)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="requires openssl")
def test_client_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=node"
    argv = [*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(argv, cwd=tmp_path, check=True, capture_output=True)
    cert, key = tmp_path / "cert", tmp_path / "key"
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    settings = f'tls {{ cert_file: "{cert}", key_file: "{key}", ca_file: "{cert}", verify: true }}'
    with LocalServer(tmp_path, settings=settings) as server:
        url = server.url.replace("nats:", "tls:")
        check_requires(url, MAXWELL_NATS_CERT=cert, MAXWELL_NATS_KEY=key)


@pytest.mark.parametrize("name", ["MAXWELL_NATS_CREDS", "MAXWELL_NATS_CERT", "MAXWELL_NATS_KEY"])
def test_missing_file_is_rejected_at_startup(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, SEED)
    with pytest.raises(ConfigError, match=name) as raised:
        check_join("tls://127.0.0.1", "a")
    assert SEED not in str(raised.value)


def test_corrupted_seed_is_rejected() -> None:
    rng = Random(1)
    for _ in range(2_000):
        data, index = bytearray(SEED.encode()), rng.randrange(len(SEED))
        data[index : index + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        with suppress(ConfigError):
            assert parse_credentials(bytes(data)).public_key == public_key(USER)
