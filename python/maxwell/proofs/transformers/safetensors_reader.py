"""Reads float tensors from safetensors files, a few rows at a time.

The `safetensors` package validates each header. The data is read here, because that package's NumPy
interface has no bfloat16.
"""

from __future__ import annotations

import json
import math
import os
import stat
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.checkpoint_files import (
    as_object,
    check_not_lfs_pointer,
    corrupt,
    is_relative_name,
    quote,
    read_object,
    unreadable,
)

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

    from maxwell.proofs.transformers.checkpoint_files import CheckpointFiles

FLOAT_TYPES: Final = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}
"""The NumPy storage type of each supported tensor type."""
_SINGLE_FILE: Final = "model.safetensors"
_INDEX_FILE: Final = "model.safetensors.index.json"
_SHARDS_MAX: Final = 1024
_HEADER_BYTES_MAX: Final = 16 << 20
"""The largest supported model has about 2,000 tensors, whose header takes 250 KiB."""
_OTHER_FORMATS: Final = (
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "tf_model.h5",
    "flax_model.msgpack",
    "model.onnx",
    "onnx/model.onnx",
)


class StoredTensor(NamedTuple):
    """The location of a tensor in a safetensors file."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    path: Path
    offset: int

    def read(self, start: int = 0, stop: int | None = None) -> NDArray[np.float32]:
        """Reads a range of the first axis.

        Raises:
            ProofError: MX1741 if the file is unreadable or a value is not finite.
        """
        rows = len(range(self.shape[0])[start:stop])
        storage, row_size = np.dtype(FLOAT_TYPES[self.dtype]), math.prod(self.shape[1:])
        offset = self.offset + start * row_size * storage.itemsize
        try:
            raw = np.fromfile(self.path, storage, rows * row_size, offset=offset)
        except OSError as error:
            raise unreadable(self.path.name, error) from error
        if raw.size != rows * row_size:
            raise corrupt(f"{self.path.name} was truncated during the import")
        if self.dtype == "BF16":
            raw = (raw.astype(np.uint32) << 16).view(np.float32)
        with np.errstate(all="ignore"):
            values = raw.astype(np.float32, copy=False)
        if not np.isfinite(values).all():
            raise corrupt(f"the tensor {quote(self.name)} contains NaN or infinity")
        return values.reshape(rows, *self.shape[1:])


def find_weight_files(files: CheckpointFiles, problems: list[str]) -> list[str]:
    """Returns the names of the safetensors files, without downloading them."""
    if files.size("adapter_config.json") is not None:
        problems.append("adapter_config.json: adapters are not supported; merge the adapter first")
    if files.size(_SINGLE_FILE) is not None:
        return [_SINGLE_FILE]
    index = read_object(files, _INDEX_FILE)
    if index is None:
        other = next((name for name in _OTHER_FORMATS if files.size(name) is not None), None)
        found = f"the weights are in {other}" if other else f"there is no {_SINGLE_FILE}"
        problems.append(f"{found}: only safetensors weights are supported")
        return []
    names = list(as_object(index.get("weight_map")).values())
    if not names or not all(map(is_relative_name, names)) or len(set(names)) > _SHARDS_MAX:
        raise corrupt(f"{_INDEX_FILE} does not list 1 to 1,024 files inside the checkpoint")
    shards = sorted(set(names))
    for name in shards:
        if files.size(name) is None:
            raise corrupt(f"{_INDEX_FILE} lists {name}, which is missing")
    return shards


def read_headers(files: CheckpointFiles, names: list[str]) -> list[StoredTensor]:
    """Lists the tensors of the given files, downloading the files if necessary."""
    tensors: list[StoredTensor] = []
    for name in names:
        path = files.path(name)
        if path is None:
            raise corrupt(f"{name} is missing")
        try:
            tensors += _read_header(name, path)
        except OSError as error:
            raise unreadable(name, error) from error
    return tensors


def _read_header(name: str, path: Path) -> list[StoredTensor]:
    if not stat.S_ISREG(path.stat().st_mode):
        raise corrupt(f"{name} is not a regular file")
    with path.open("rb") as file:
        start = file.read(64)
        check_not_lfs_pointer(name, start)
        header_bytes = int.from_bytes(start[:8], "little")
        if header_bytes > _HEADER_BYTES_MAX:
            raise corrupt(f"{name} is not a safetensors file")
        file.seek(8)
        header = file.read(header_bytes)
        safetensors = import_optional("safetensors")
        try:
            # Opening by descriptor also works if the path is not UTF-8.
            with safetensors.safe_open(f"/proc/self/fd/{file.fileno()}", "numpy"):
                entries = json.loads(header)
        except (safetensors.SafetensorError, ValueError, RecursionError) as error:
            size = os.fstat(file.fileno()).st_size
            reason = quote(str(error).removeprefix("Error while deserializing header: "))
            raise corrupt(f"{name} ({size:,} bytes) is truncated or corrupt: {reason}") from error
    try:
        return [
            StoredTensor(
                key,
                str(e["dtype"]),
                tuple(e["shape"]),
                path,
                8 + header_bytes + e["data_offsets"][0],
            )
            for key, e in entries.items()
            if key != "__metadata__"
        ]
    except TypeError as error:  # the package also accepts arrays in place of objects
        raise corrupt(f"{name} has a malformed header") from error
