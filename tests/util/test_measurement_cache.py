"""The measurement cache returns stored entries and ignores corrupt or foreign ones."""

import os

import msgspec
import pytest

from maxwell.util import measurement_cache


class Cost(msgspec.Struct, frozen=True):
    energy_uj: int


@pytest.fixture(autouse=True)
def _cache(monkeypatch, tmp_path):
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))


def files(tmp_path):
    return list((tmp_path / "cache").rglob("*.json"))


def test_entry_is_looked_up_by_kind_and_key(tmp_path):
    assert measurement_cache.load_measurement("trial", "a", Cost) is None
    measurement_cache.store_measurement("trial", "a", Cost(5_300))
    assert measurement_cache.load_measurement("trial", "a", Cost) == Cost(5_300)
    assert measurement_cache.load_measurement("trial", "b", Cost) is None
    assert measurement_cache.load_measurement("calibration", "a", Cost) is None
    assert len(files(tmp_path)) == 1
    measurement_cache.clear_measurements("trial")
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


@pytest.mark.parametrize("damage", [b"", b"{", b'{"energy_uj":"x"}', b"[]", b"\xff" * 100_000])
def test_corrupt_entry_is_a_cache_miss(tmp_path, damage):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    files(tmp_path)[0].write_bytes(damage)
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


def test_expired_entry_is_a_cache_miss(tmp_path):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    file = files(tmp_path)[0]
    os.utime(file, (1_000_000, 1_000_000))
    assert measurement_cache.load_measurement("trial", "a", Cost) == Cost(1)
    assert measurement_cache.load_measurement("trial", "a", Cost, age_s_max=3_600) is None


def test_entry_from_another_machine_is_a_cache_miss(monkeypatch):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    monkeypatch.setattr(measurement_cache, "machine_id", lambda: "0" * 16)
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


def test_unwritable_cache_is_ignored(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "file"))
    measurement_cache.store_measurement("trial", "a", Cost(1))
    assert measurement_cache.load_measurement("trial", "a", Cost) is None
