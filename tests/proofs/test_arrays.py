"""Tests that `.npy` and `.npz` inputs are validated before they are loaded or decompressed."""

from __future__ import annotations

import io
import os
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs.npy_reader import ARRAY_BYTES_MAX, load_array, load_npz_array
from support.cli.invocation import Maxwell, here, maxwell

__all__ = ["here", "maxwell"]

INT8 = str(Path(__file__).resolve().parents[2] / "examples/models/digits_mlp_int8.onnx")


@pytest.mark.parametrize("dtype", ["<i2", ">i4", "i8", "u1", "u8", "f2", "f4", "<f8", "?"])
@pytest.mark.parametrize("shape", [(3, 4, 5), (7,), (), (0, 3)])
def test_numpy_files_round_trip(tmp_path: Path, dtype: str, shape: tuple[int, ...]) -> None:
    x = np.arange(int(np.prod(shape))).reshape(shape).astype(dtype)
    for name, y in (("c", x), ("f", np.asarray(x, order="F"))):
        np.save(tmp_path / "x.npy", y)
        np.savez_compressed(tmp_path / f"{name}.npz", other=np.zeros(9), x=y)
        for read in (load_array(tmp_path / "x.npy"), load_npz_array(tmp_path / f"{name}.npz", "x")):
            assert read.dtype == x.dtype
            assert np.array_equal(read, x)
    with (tmp_path / "x.npy").open("wb") as file:
        np.lib.format.write_array(file, x, version=(2, 0))
    assert np.array_equal(load_array(tmp_path / "x.npy"), x)


def header(shape: object, descr: str = "<f8", *, order: bool = False) -> bytes:
    """Builds a `.npy` header with arbitrary, unvalidated fields."""
    text = f"{{'descr': '{descr}', 'fortran_order': {order}, 'shape': {shape}, }}"
    return np.lib.format.magic(1, 0) + len(text).to_bytes(2, "little") + text.encode()


def npy_bytes(x: Any, *, pickled: bool = False) -> bytes:
    file = io.BytesIO()
    np.lib.format.write_array(file, x, allow_pickle=pickled)
    return file.getvalue()


GOOD = npy_bytes(np.zeros(100))
BAD: dict[str, bytes] = {
    "empty": b"",
    "text": b"1 2 3",
    "more cells than bytes": header((1 << 40,)),
    "more than any memory": header((1 << 62, 1 << 62)),
    "negative": header((-1, 8)) + bytes(64),
    "a truth as a size": header("(True, 8)") + bytes(64),
    "cells of nothing": header((1 << 62,), "|V0"),
    "texts": npy_bytes(np.array(["a" * 100])),
    "records": npy_bytes(np.zeros(3, [("a", "i4"), ("b", "f4")])),
    "complex": npy_bytes(np.zeros(3, complex)),
    "dates": npy_bytes(np.zeros(3, "M8[s]")),
    "objects": npy_bytes(np.asarray([{}], object), pickled=True),
    "cut short": GOOD[:-1],
    "too long": GOOD + b"\0",
    "version 3": GOOD[:6] + b"\x03" + GOOD[7:],
    "a long header": np.lib.format.magic(2, 0) + (1 << 31).to_bytes(4, "little") + b" " * 99,
    "code": header("__import__('os')"),
}


@pytest.mark.parametrize("data", BAD.values(), ids=BAD.keys())
def test_malformed_file_is_rejected(tmp_path: Path, data: bytes) -> None:
    plain, packed = tmp_path / "x.npy", tmp_path / "x.npz"
    plain.write_bytes(data)
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("x.npy", data)
    reads: list[Callable[[], object]] = [
        lambda: load_array(plain),
        lambda: load_npz_array(packed, "x"),
    ]
    for read in reads:
        with pytest.raises(ProofError) as caught:
            read()
        assert caught.value.code == "MX1705"


def sparse(path: Path, cells: int) -> None:
    """Writes a valid `.npy` file of zeros as a sparse file."""
    head = header((cells,))
    with path.open("wb") as file:
        file.write(head)
        file.truncate(len(head) + 8 * cells)


def test_oversized_array_is_rejected_before_reading(tmp_path: Path) -> None:
    sparse(tmp_path / "x.npy", ARRAY_BYTES_MAX // 8 + 1)
    with pytest.raises(ProofError) as caught:
        load_array(tmp_path / "x.npy")
    assert "maximum 134,217,728" in caught.value.message
    zeros = np.zeros(4 << 20, np.int8)
    np.savez_compressed(tmp_path / "x.npz", x=zeros)
    assert (tmp_path / "x.npz").stat().st_size < 10_000, "the archive must be highly compressed"
    with pytest.raises(ProofError) as caught:
        load_npz_array(tmp_path / "x.npz", "x", bytes_max=(4 << 20) - 1)
    assert caught.value.code == "MX1705"
    assert load_npz_array(tmp_path / "x.npz", "x", bytes_max=4 << 20).size == zeros.size


def test_archive_with_wrong_size_is_rejected(tmp_path: Path) -> None:
    """The zip central directory first understates and then overstates the array's size."""
    path = tmp_path / "x.npz"
    np.savez(path, x=np.zeros(1_000))
    data = path.read_bytes()
    at = data.rindex(b"PK\1\2") + 24
    for size in (100, 1 << 30):
        path.write_bytes(data[:at] + size.to_bytes(4, "little") + data[at + 4 :])
        with pytest.raises(ProofError):
            load_npz_array(path, "x")
    path.write_bytes(data)
    with pytest.raises(ProofError) as caught:
        load_npz_array(path, "y")
    assert "'y'" in caught.value.message


def test_non_regular_file_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "x.npy")
    for path in (tmp_path / "x.npy", tmp_path):
        with pytest.raises(ProofError):
            load_array(path)


@pytest.mark.parametrize("option", ["input", "calibration"])
def test_cli_enforces_array_size_limit(
    maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    sparse(here / "huge.npy", 1 << 34)
    np.save(here / "x.npy", np.zeros((1, 64)))
    arguments = ("huge.npy",) if option == "input" else ("x.npy", "--calibration", "huge.npy")
    done = maxwell("prove", INT8, *arguments, "-o", "p")
    assert (done.code, "[MX1705]" in done.err) == (125, True)
    assert "array is too large" in done.err
