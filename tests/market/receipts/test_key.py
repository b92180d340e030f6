"""Tests that the signing key is created once, is private, and is never replaced if corrupt."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from maxwell.errors import ConfigError
from maxwell.market.receipts.key import (
    DATA_VARIABLE,
    format_public_key,
    key_path,
    node_signer,
    read_public_key,
)


def assert_key_rejected(path: Path) -> ConfigError:
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(ConfigError) as caught:
        node_signer(path)
    assert caught.value.code == "MX1601"
    assert caught.value.hint
    assert str(path) in caught.value.message
    assert before is None or path.read_bytes() == before
    return caught.value


def test_key_is_created_once_with_private_permissions(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder" / "node.key"
    first = node_signer(path).public_key
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent.stat().st_mode & 0o777 == 0o700
    assert node_signer(path).public_key == first
    assert [entry.name for entry in path.parent.iterdir()] == ["node.key"]


def test_concurrent_creation_yields_one_key(tmp_path: Path) -> None:
    path = tmp_path / "node.key"
    keys: list[bytes] = []
    barrier = threading.Barrier(8)

    def make() -> None:
        barrier.wait()
        keys.append(node_signer(path).public_key)

    threads = [threading.Thread(target=make) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(keys) == 8
    assert len(set(keys)) == 1


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"not a key",
        bytes(200),
        b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----",
    ],
)
def test_corrupt_key_is_reported_and_preserved(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "node.key"
    path.write_bytes(content)
    path.chmod(0o600)
    assert "is not a private key" in assert_key_rejected(path).message


def test_wrong_type_or_encrypted_key_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "node.key"
    other = generate_private_key(SECP256R1())
    path.write_bytes(other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    path.chmod(0o600)
    assert "is not an Ed25519 key" in assert_key_rejected(path).message
    locked = Ed25519PrivateKey.generate().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    )
    path.write_bytes(locked)
    assert "is not a private key" in assert_key_rejected(path).message


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660])
def test_key_readable_by_others_is_rejected(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "node.key"
    node_signer(path)
    path.chmod(mode)
    error = assert_key_rejected(path)
    assert "is accessible to other users" in error.message
    assert error.hint == f"chmod 600 {path}"


def test_unusable_key_path_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "node.key").mkdir()
    assert_key_rejected(tmp_path / "node.key")
    (tmp_path / "file").write_text("")
    assert_key_rejected(tmp_path / "file" / "node.key")
    assert_key_rejected(Path("/proc/maxwell/node.key"))
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "pipe").chmod(0o600)
    # A blocking open of the FIFO would hang.
    assert "is not a regular file" in assert_key_rejected(tmp_path / "pipe").message


def test_key_path_honours_data_dir(tmp_path: Path) -> None:
    assert key_path({DATA_VARIABLE: str(tmp_path)}) == tmp_path / "node.key"
    assert key_path({}).name == "node.key"


def test_public_key_input_formats(tmp_path: Path) -> None:
    private = Ed25519PrivateKey.generate()
    raw = private.public_key().public_bytes_raw()
    (tmp_path / "pub.pem").write_bytes(
        private.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    for text in (raw.hex(), format_public_key(raw), raw.hex().upper(), str(tmp_path / "pub.pem")):
        assert read_public_key(text) == raw
    ec = generate_private_key(SECP256R1()).public_key()
    (tmp_path / "ec.pem").write_bytes(
        ec.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    for text in ("", "ed25519:", raw.hex()[:-2], raw.hex() + "00", "zz" * 32, str(tmp_path),
                 str(tmp_path / "ec.pem"), str(tmp_path / "absent")):  # fmt: skip
        with pytest.raises(ConfigError) as caught:
            read_public_key(text)
        assert caught.value.code == "MX1601"
