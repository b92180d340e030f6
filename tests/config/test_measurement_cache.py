"""The measurement cache returns stored entries and ignores corrupt or foreign ones."""

import os

import msgspec
import pytest

from maxwell import measurement_cache


class Cost(msgspec.Struct, frozen=True):
    energy_uj: int


@pytest.fixture(autouse=True)
def _cache(monkeypatch, tmp_path):
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))


def files(tmp_path):
    return list((tmp_path / "cache").rglob("*.json"))


def test_a_record_is_found_again_under_its_own_key(tmp_path):
    assert measurement_cache.load_measurement("trial", "a", Cost) is None
    measurement_cache.store_measurement("trial", "a", Cost(5_300))
    assert measurement_cache.load_measurement("trial", "a", Cost) == Cost(5_300)
    assert measurement_cache.load_measurement("trial", "b", Cost) is None
    assert measurement_cache.load_measurement("calibration", "a", Cost) is None
    assert len(files(tmp_path)) == 1
    measurement_cache.clear_measurements("trial")
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


@pytest.mark.parametrize("damage", [b"", b"{", b'{"energy_uj":"x"}', b"[]", b"\xff" * 100_000])
def test_a_damaged_record_counts_as_none(tmp_path, damage):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    files(tmp_path)[0].write_bytes(damage)
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


def test_an_old_record_is_measured_again(tmp_path):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    file = files(tmp_path)[0]
    os.utime(file, (1_000_000, 1_000_000))
    assert measurement_cache.load_measurement("trial", "a", Cost) == Cost(1)
    assert measurement_cache.load_measurement("trial", "a", Cost, age_s_max=3_600) is None


def test_another_machine_measures_for_itself(monkeypatch):
    measurement_cache.store_measurement("trial", "a", Cost(1))
    monkeypatch.setattr(measurement_cache, "machine_id", lambda: "0" * 16)
    assert measurement_cache.load_measurement("trial", "a", Cost) is None


def test_a_cache_that_cannot_be_written_to_is_no_error(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "file"))
    measurement_cache.store_measurement("trial", "a", Cost(1))
    assert measurement_cache.load_measurement("trial", "a", Cost) is None
