"""The cache of compiled modules tolerates other processes that use it at the same time."""

from maxwell.engine.drivers.wasm import code_cache


def test_eviction_skips_a_file_that_has_vanished(tmp_path, monkeypatch):
    monkeypatch.setattr(code_cache, "CACHE_BYTES_MAX", 10)
    cache, directory = code_cache.CodeCache(tmp_path), tmp_path / code_cache.CACHE_SUBDIR
    directory.mkdir()
    (directory / "old").write_bytes(bytes(8))
    # Like a temporary file that another process has renamed, it is listed but cannot be examined.
    (directory / "vanished").symlink_to("missing")
    cache._evict(8)
    assert not (directory / "old").exists()
