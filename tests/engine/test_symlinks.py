"""Tests that guest symlink resolution is the same with and without `openat2`.

The system call is missing before Linux 5.6 and blocked in some containers. A seccomp filter
simulates both cases.
"""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from support.guests import wasm, write
from support.program import HANG_S

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.native

FOLLOW, DIRECTORY = 1, 2
ELOOP, ENOTDIR = 32, 54

BLOCK_OPENAT2 = """
import ctypes, struct
OPENAT2, ERRNO, ALLOW = 437, 0x50000, 0x7fff0000
filter = b"".join(struct.pack("HBBI", *line) for line in [
    (0x20, 0, 0, 0), (0x15, 0, 1, OPENAT2), (0x06, 0, 0, ERRNO | {errno}), (0x06, 0, 0, ALLOW)])
lines = ctypes.create_string_buffer(filter)
program = struct.pack("HxxxxxxP", 4, ctypes.addressof(lines))
libc = ctypes.CDLL(None, use_errno=True)
assert libc.prctl(38, 1, 0, 0, 0) == 0
assert libc.prctl(22, 2, program) == 0, ctypes.get_errno()
"""
RUN = "import sys; from maxwell.cli import main; sys.exit(main(sys.argv[1:]))"


def opener(path: str, lookup: int, oflags: int) -> bytes:
    """Builds a module that opens `path` in its first preopen and exits with the errno."""
    return wasm(f"""(module
      (import "wasi_snapshot_preview1" "path_open"
        (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
      (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
      (memory (export "memory") 1) (data (i32.const 64) "{path}")
      (func (export "_start")
        (call $exit (call $open (i32.const 3) (i32.const {lookup}) (i32.const 64)
          (i32.const {len(path)}) (i32.const {oflags}) (i64.const 2) (i64.const 2)
          (i32.const 0) (i32.const 0)))))""")


@pytest.mark.slow
@pytest.mark.parametrize("missing", [None, 38, 1], ids=["there", "ENOSYS", "EPERM"])
def test_symlinks_are_followed_only_with_follow_flag(tmp_path: Path, missing: int | None) -> None:
    directory = tmp_path / "d"
    (directory / "inner").mkdir(parents=True)
    (directory / "file").write_text("x")
    (directory / "to-file").symlink_to("file")
    (directory / "to-folder").symlink_to("inner")
    cases = {
        ("file", 0, 0): 0,
        ("to-file", FOLLOW, 0): 0,
        ("to-file", 0, 0): ELOOP,
        ("to-file", FOLLOW, DIRECTORY): ENOTDIR,
        ("inner", 0, DIRECTORY): 0,
        ("to-folder", FOLLOW, DIRECTORY): 0,
        ("to-folder", 0, DIRECTORY): ENOTDIR,
    }
    code = RUN if missing is None else BLOCK_OPENAT2.format(errno=missing) + RUN
    found: dict[tuple[str, int, int], int] = {}
    for case in cases:
        guest = write(tmp_path, "guest", opener(*case))
        line = [
            sys.executable,
            "-c",
            code,
            "run",
            guest,
            "--budget",
            "1J",
            "--dir",
            f"{directory}:/d",
        ]
        found[case] = subprocess.run([*line, "--quiet"], timeout=HANG_S, check=False).returncode
    assert found == cases
