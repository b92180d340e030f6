"""Files that a node creates once must survive a power cut, and must never be replaced silently."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from maxwell.cluster.member import _load_node_secret
from maxwell.energy.stored_core_power import store_core_power
from maxwell.market.receipts.key import node_key
from maxwell.node.http.certificate import self_signed_certificate
from maxwell.records.api.auth_token import load_or_create_token


def test_files_are_flushed_before_they_get_their_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a power cut can leave an empty file that stops every later start."""
    flushed: dict[int, str] = {}
    fsync = os.fsync

    def record(descriptor: int) -> None:
        name = os.path.basename(os.readlink(f"/proc/self/fd/{descriptor}"))
        flushed.setdefault(os.fstat(descriptor).st_ino, name)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    load_or_create_token(tmp_path / "token")
    self_signed_certificate(tmp_path, ["localhost"])
    store_core_power(tmp_path / "core-power.json")
    node_key(tmp_path / "node.key")
    _load_node_secret(tmp_path / "cluster.key")
    names = {path.name: flushed.get(path.stat().st_ino, path.name) for path in tmp_path.iterdir()}
    assert len(names) == 6
    assert [name for name, when_flushed in names.items() if name == when_flushed] == []


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(load_or_create_token, id="token"),
        pytest.param(lambda path: self_signed_certificate(path.parent, ["localhost"]), id="tls"),
        pytest.param(store_core_power, id="core-power"),
        pytest.param(node_key, id="node-key"),
        pytest.param(_load_node_secret, id="cluster-key"),
    ],
)
def test_names_are_flushed_before_the_files_are_used(create, tmp_path, monkeypatch):
    """Otherwise, a power cut can replace a token or fingerprint that the operator has copied."""
    durable_names = set()
    fsync = os.fsync

    def record(descriptor):
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            durable_names.update(os.listdir(tmp_path))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    create(tmp_path / "file")
    names = set(os.listdir(tmp_path))
    assert names
    assert names <= durable_names


def test_unreadable_cluster_key_is_not_replaced(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    key.symlink_to(key)  # Unreadable even for root.
    with pytest.raises(OSError, match="symbolic links"):
        _load_node_secret(key)
    assert key.is_symlink()
