"""Compares a guest's freed-byte meter with an instrumented native allocator.

The same C sources run natively, with the allocation functions wrapped by the linker, and as a guest
instrumented as it would be at admission. The totals must agree within 1%.
"""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from maxwell._native import measure
from support.guests import REPOSITORY, SAMPLES
from support.program import HANG_S

pytestmark = pytest.mark.native

BENCH = REPOSITORY / "benches" / "erasure"
WRAPPED = "-Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=free"
OTHERS = REPOSITORY / "build" / "guests"
TOLERANCE = 0.01


def native(binary: Path, arguments: list[str]) -> tuple[str, int]:
    """Runs an instrumented native binary and returns its stdout and freed-byte count."""
    done = subprocess.run(
        [str(binary), *arguments], check=True, capture_output=True, text=True, timeout=HANG_S
    )
    return done.stdout, int(done.stderr.split()[-1])


@pytest.mark.parametrize(
    ("name", "folder", "arguments"),
    [("churner", SAMPLES, ["20", "1000"]), ("churn", OTHERS, ["20000"])],
)
def test_freed_bytes_match_native_allocator(
    name: str, folder: Path, arguments: list[str], tmp_path: Path
) -> None:
    module = folder / f"{name}.wasm"
    if not module.is_file():
        build = [sys.executable, str(REPOSITORY / "guests" / "build.py"), name]
        subprocess.run(build, check=True, timeout=600)
    sources = [str(REPOSITORY / "guests" / f"{name}.c"), str(BENCH / "counting_allocator.c")]
    include = str(REPOSITORY / "guests" / "sdk")
    binary = tmp_path / name
    command = ["cc", "-O1", "-std=gnu11", "-I", include, WRAPPED, *sources, "-o", str(binary)]
    subprocess.run(command, check=True, timeout=HANG_S)
    printed, freed = native(binary, arguments)
    [guest] = measure(module.read_bytes(), args=[name, *arguments], counted=True)
    assert guest.stdout.decode() == printed, "the same work"
    assert freed > 100_000
    assert guest.freed_bytes == pytest.approx(freed, rel=TOLERANCE)
    [plain] = measure(module.read_bytes(), args=[name, *arguments])
    assert (plain.freed_bytes, plain.stdout) == (0, guest.stdout)


def prepare_lua() -> ModuleType:
    path = REPOSITORY / "tools" / "prepare_lua.py"
    spec = importlib.util.spec_from_file_location("prepare_lua", path)
    assert spec is not None
    assert spec.loader is not None
    prepare = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(prepare)
    return prepare


def test_lua_download_falls_back_to_next_mirror(tmp_path: Path) -> None:
    """The download falls back to the next mirror. Local files act as the mirrors."""
    gone, there = (tmp_path / name for name in ("gone", "there"))
    there.write_bytes(b"sources")
    download = prepare_lua().download
    assert download((gone.as_uri(), there.as_uri())) == b"sources"
    with pytest.raises(OSError, match="gone"):
        download((gone.as_uri(),))


@pytest.mark.slow
def test_lua_freed_bytes_match_native_allocator() -> None:
    folder = REPOSITORY / "build" / "lua"
    if not (folder / "lua32").is_file():
        assert prepare_lua().main([]) == 0, "the sources of Lua must be reachable once"
    printed, freed = native(folder / "lua32", [str(BENCH / "workload.lua"), "1"])
    [guest] = measure(
        (folder / "lua.wasm").read_bytes(),
        args=["lua", "/bench/workload.lua", "1"],
        dirs=[("/bench", BENCH, True)],
        counted=True,
    )
    assert guest.completed, guest.stderr
    assert guest.stdout.decode() == printed, "the same work"
    assert freed > 1_000_000
    assert guest.freed_bytes == pytest.approx(freed, rel=TOLERANCE)
