"""Reads untrusted `.npy` and `.npz` files.

The declared shape and dtype are checked against the limits and the file size before anything is
allocated or decompressed. This guards against zip bombs, sparse files and forged headers.
"""

from __future__ import annotations

import zipfile
import zlib
from math import prod
from typing import IO, TYPE_CHECKING, Any, Final, cast

from maxwell.errors import ProofError

if TYPE_CHECKING:
    from pathlib import Path

    import numpy as np
    from numpy.typing import NDArray

ARRAY_BYTES_MAX: Final = 128 << 20
"""Size of the largest batched tensor: 2^24 elements of 8 bytes each."""

_KINDS: Final = "biuf"
"""NumPy dtype kinds accepted as model input: boolean, integer and floating point."""


def load_array(path: Path, *, bytes_max: int = ARRAY_BYTES_MAX) -> NDArray[np.generic]:
    """Reads a `.npy` file with at most `bytes_max` bytes of data. Rejects pickles.

    Raises:
        ProofError: MX1705 if the file is unreadable, malformed or too large.
    """
    try:
        if path.exists() and not path.is_file():
            raise ValueError("not a regular file")
        with path.open("rb") as file:
            return _load(file, path.stat().st_size, bytes_max)
    except (OSError, ValueError, EOFError, MemoryError, OverflowError) as error:
        raise ProofError(
            f"failed to read {path}: {error}",
            code="MX1705",
            hint='save the array with numpy.save("x.npy", x)',
        ) from error


def load_npz_array(
    path: Path, name: str, *, bytes_max: int = ARRAY_BYTES_MAX
) -> NDArray[np.generic]:
    """Reads one array of at most `bytes_max` bytes from an `.npz` file, skipping the others.

    Raises:
        ProofError: MX1705 if the array is unreadable, missing or too large.
    """
    try:
        with zipfile.ZipFile(path) as packed:
            item = packed.getinfo(f"{name}.npy")
            with packed.open(item) as file:
                return _load(file, item.file_size, bytes_max)
    # zipfile raises many unrelated exception types for corrupt archives.
    except (
        OSError, ValueError, KeyError, EOFError, MemoryError, OverflowError, RuntimeError,
        NotImplementedError, zipfile.BadZipFile, zlib.error,
    ) as error:  # fmt: skip
        raise ProofError(
            f"failed to read array {name!r} from {path}: {error}",
            code="MX1705",
            hint="set `array` to an array in the .npz file, or omit it for an .npy file",
        ) from error


def _load(file: IO[bytes], file_bytes: int, bytes_max: int) -> NDArray[np.generic]:
    """Validates the header against the file size, then reads the array data."""
    import numpy as np
    from numpy.lib import format as npy

    version = npy.read_magic(file)
    readers: dict[tuple[int, int], Any] = {
        (1, 0): npy.read_array_header_1_0,
        (2, 0): npy.read_array_header_2_0,
    }
    if version not in readers:
        raise ValueError(f"unsupported .npy format version {version}")
    # numpy limits the header length.
    shape, fortran_order, dtype = cast(
        "tuple[tuple[int, ...], bool, np.dtype[Any]]", readers[version](file)
    )
    if dtype.kind not in _KINDS or dtype.subdtype is not None:
        raise ValueError(f"invalid element type {dtype}: expected booleans, integers or floats")
    if any(type(size) is not int or size < 0 for size in shape):
        raise ValueError(f"invalid shape {shape}")
    size = prod(shape) * dtype.itemsize
    if size > bytes_max:
        raise ValueError(f"array is too large: {size:,} bytes (maximum {bytes_max:,})")
    if (declared := file.tell() + size) != file_bytes:
        raise ValueError(f"file has {file_bytes:,} bytes, but its header declares {declared:,}")
    data = bytearray()
    while len(data) < size:
        part = file.read(min(1 << 20, size - len(data)))
        if not part:
            raise EOFError(f"array data is truncated after {len(data):,} of {size:,} bytes")
        data += part
    elements = np.frombuffer(data, dtype)
    return elements.reshape(shape[::-1]).T if fortran_order else elements.reshape(shape)
