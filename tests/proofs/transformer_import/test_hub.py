"""Downloads checkpoints with the real Hub client from a server on loopback."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest
from huggingface_hub import constants

from maxwell.errors import ProofError
from maxwell.proofs.transformers import hub_files
from maxwell.proofs.transformers.importer import describe_checkpoint, import_checkpoint
from support.proofs.transformer_import.hub import COMMIT, SOURCE, hub, server
from support.tiny_transformers import write_checkpoint

__all__ = ["hub", "server"]

pytestmark = pytest.mark.slow

WEIGHTS = "model.safetensors"


def downloads(hub) -> set[str]:
    return {name for method, _, name in hub.requests if method == "GET"}


def imported(source, directory, progress=None) -> dict[str, bytes]:
    import_checkpoint(source, directory, progress)
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_hub_and_directory_give_the_same_model(hub, tmp_path, monkeypatch, capfd):
    (hub.directory / "pytorch_model.bin").write_bytes(b"not needed")
    monkeypatch.setattr(hub_files, "_REPORTED_BYTES_MIN", 50_000)
    lines = []
    files = imported(f"{SOURCE}@v1.0", tmp_path / "a", lines.append)
    assert files == imported(hub.directory, tmp_path / "b")
    assert downloads(hub) == {"config.json", "tokenizer.json", "tokenizer_config.json", WEIGHTS}
    assert hub.requests[0] == ("HEAD", "v1.0", "config.json")
    assert {revision for _, revision, name in hub.requests if name != "config.json"} == {COMMIT}
    assert lines[0] == f"Downloading {WEIGHTS} (62.9 KiB) to {tmp_path / 'cache'}"
    assert lines[1] == f"Downloading {WEIGHTS}: 100% of 62.9 KiB"
    assert capfd.readouterr() == ("", "")


def test_cached_model_imports_offline(hub, tmp_path, monkeypatch):
    expected = imported(SOURCE, tmp_path / "a")
    hub.requests.clear()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert imported(SOURCE, tmp_path / "b") == expected
    assert not hub.requests
    with pytest.raises(ProofError, match="HF_HUB_OFFLINE"):
        describe_checkpoint("hf:owner/other")


def test_describing_or_rejecting_a_model_downloads_no_weights(hub, tmp_path):
    info = describe_checkpoint(SOURCE)
    assert info.checkpoint_bytes == (hub.directory / WEIGHTS).stat().st_size
    write_checkpoint(hub.directory, "llama", hidden_act="tanh")
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(ProofError, match="hidden_act"):
        import_checkpoint(SOURCE, tmp_path / "model")
    assert WEIGHTS not in downloads(hub)


def test_cache_space_is_checked_before_the_download(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=50_000))
    with pytest.raises(ProofError, match=r"the download needs 62\.9 KiB") as caught:
        import_checkpoint(SOURCE, tmp_path / "model")
    assert caught.value.code == "MX1743"
    assert WEIGHTS not in downloads(hub)


@pytest.mark.parametrize(
    ("name", "status", "error", "expected"),
    [
        ("config.json", 401, "RepoNotFound", "does not exist or is private"),
        ("config.json", 403, "GatedRepo", "is gated"),
        ("config.json", 404, "RevisionNotFound", 'has no revision "main"'),
        ("config.json", 404, None, "was not found"),
        ("config.json", 403, None, "denied (HTTP 403)"),
        ("config.json", None, None, "cannot download config.json"),
        (WEIGHTS, 403, "GatedRepo", "is gated"),
        # An optional file that cannot be checked must not be treated as absent.
        ("generation_config.json", 503, None, "generation_config.json of hf:owner/name: HTTP 503"),
    ],
)
def test_download_failure_is_explained(hub, tmp_path, name, status, error, expected):
    hub.failures[name] = (status, error)
    with pytest.raises(ProofError) as caught:
        import_checkpoint(SOURCE, tmp_path / "model")
    assert caught.value.code == "MX1742"
    assert expected in caught.value.message
    hub.failures.clear()
    import_checkpoint(SOURCE, tmp_path / "model")
