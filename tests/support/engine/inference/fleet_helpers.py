"""Helpers that build inference test fleets: the digits model, a sponsor and guests."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from maxwell.proofs import Network, load_onnx
from maxwell.records.status_snapshot import NodeView
from support.fleets import Run, Table, process, run
from support.guests import REPOSITORY, wasm

MLP: Final = REPOSITORY / "examples/models/digits_mlp.onnx"
CNN: Final = MLP.with_name("digits_cnn.onnx")
IMAGES: Final = REPOSITORY / "examples/models/digits_test.npz"
MACS: Final = 4_928
PAYS: Final = 20_000_000
"""Reward in credits per million multiplications."""
INPUT_ELEMENTS: Final = 64

IMPORTS: Final = """
  (import "maxwell" "request" (func $ask (param i32 i32 i32 i32) (result i32)))
  (import "maxwell" "report" (func $report (param i32 i32) (result i32)))
  (import "maxwell" "order" (func $order (param i32 i32 i32) (result i32)))
  (import "maxwell" "infer"
    (func $infer (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
  (import "maxwell" "deliver" (func $deliver (param i32 i32 i32 i32 i32) (result i32)))
  (import "maxwell" "sleep" (func $sleep (param i64) (result i32)))
  (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
  (import "wasi_snapshot_preview1" "fd_write"
    (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 10)
  (func $check (param $n i32)
    (if (i32.lt_s (local.get $n) (i32.const 0))
      (then (call $exit (i32.sub (i32.const 0) (local.get $n))))))
"""
"""WAT preamble for test guests. `$check` exits with the errno of a failed call."""

TAKE_ORDER: Final = "(call $check (call $order (i32.const 0) (i32.const 4096) (i32.const 8192)))"
"""WAT that reads an order into address 4096: its number first, its input at offset 96."""
RUN: Final = (
    "(call $infer (i32.const 0) (i32.const 6) (i32.load (i32.const 4100))"
    " (i32.load (i32.const 4096)) (i32.const 4192) (i32.load (i32.const 4108))"
    " (i32.const 65536) (i32.const 400000))"
)
"""WAT that runs `digits` with the order's input and tier, writing the response at 65536."""


def guest(code: str, data: str = "", locals_: str = "(local $n i32)") -> bytes:
    """Assembles a guest with the strings `digits` at address 0 and `other` at address 16."""
    return wasm(
        f'(module {IMPORTS} (data (i32.const 0) "digits") (data (i32.const 16) "other") {data}'
        f' (func (export "_start") {locals_} {code}))'
    )


@cache
def network() -> Network:
    """Returns the digits model, imported with the same options as the node uses."""
    return load_onnx(MLP)


def inputs(count: int, *, at: int = 0) -> NDArray[np.int16]:
    """Returns quantised test images of shape `(count, 64)`."""
    with np.load(IMAGES) as arrays:
        images = arrays["images"]
    return network().to_ints(images[at : at + count])


def run_inference_fleet(
    processes: Sequence[Table],
    *,
    tier: str = "T0",
    batch: int = 4,
    rows: int = 8,
    reward: Mapping[str, object] | None = None,
    directory: Path,
    escrow: str = "30 J",
    other: bool = False,
    model: Mapping[str, object] | None = None,
    on_view: Callable[[NodeView], None] | None = None,
    **node: Any,
) -> Run:
    """Runs a fleet with the `digits` inference reward and audits its output directory.

    `other` adds a second model named `other`. `model` overrides the definition of `digits`.
    """
    np.save(directory / "x.npy", inputs(rows))
    keys: dict[str, Any] = {"duration": "10 s", **node}
    return run(
        processes,
        base=directory,
        out=directory / "run",
        models=[
            model or {"name": "digits", "onnx": os.fspath(MLP)},
            *([{"name": "other", "onnx": os.fspath(CNN)}] if other else []),
        ],
        sponsors=[{"name": "school", "escrow": escrow}],
        rewards=[
            {
                "sponsor": "school",
                "name": "digits",
                "resolver": "proof",
                "model": "digits",
                "inputs": "x.npy",
                "tier": tier,
                "batch": batch,
                "pays": f"{PAYS} uJ",
                **(reward or {}),
            }
        ],
        on_view=on_view,
        **keys,
    )


def inference_process(
    name: str, module: str = "samples:thinker.wasm", **keys: object
) -> dict[str, object]:
    """Returns the fleet-file table for a process that serves the `digits` reward."""
    defaults = {"args": ["digits"], "rewards": ["digits"], "funds": "4 J", "memory_max": "2 MiB"}
    return process(name, module, **{**defaults, **keys})
