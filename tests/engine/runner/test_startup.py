"""Tests that a warm start spawns only one process and avoids heavy imports.

The CLI runs in an interpreter that records its subprocesses and imported modules.
"""

import json
import os
import subprocess
import sys

import pytest

from maxwell.config.module_resolver import resolve_module
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

TRACING_SCRIPT = """
import json, sys
started = []
def note(event, event_args):
    if event == "subprocess.Popen":
        started.append([str(word) for word in event_args[1]])
sys.addaudithook(note)
from maxwell.cli import main
try:
    code = main(sys.argv[1:])
except SystemExit as end:
    code = end.code
modules = sorted({name.partition(".")[0] for name in sys.modules})
print(json.dumps({"code": code, "started": started, "modules": modules}))
"""
HEAVY = {
    *("asyncio", "cryptography", "matplotlib", "numpy", "onnx", "platformdirs", "regex", "rich"),
    *("ssl", "tomllib", "unittest", "urllib3"),
}


@pytest.fixture
def traced_cli(tmp_path):
    """Returns a function that runs the CLI and reports its subprocesses and imports."""

    def run(*words, **variables):
        done = subprocess.run(
            [sys.executable, "-c", TRACING_SCRIPT, *words],
            capture_output=True,
            text=True,
            check=True,
            cwd=tmp_path,
            env={**os.environ, "MAXWELL_CACHE_DIR": str(tmp_path / "cache"), **variables},
        )
        return json.loads(done.stdout.splitlines()[-1]), done

    return run


def spawned_entry_points(trace):
    return [word for command in trace["started"] for word in command if "maxwell.engine." in word]


def test_warm_start_spawns_only_a_cell_and_reuses_the_calibration(traced_cli, tmp_path):
    first, _ = traced_cli("run", "samples:hello.wasm")
    assert "maxwell.engine.drivers.wasm.compile_main" in spawned_entry_points(first)
    second, result = traced_cli("run", "samples:hello.wasm", "--", "Ada")
    assert (second["code"], result.stdout.splitlines()[0]) == (0, "hello, Ada")
    assert len(second["started"]) == 1, "one process"
    assert spawned_entry_points(second) == ["maxwell.engine.cells.main"]
    assert HEAVY & set(second["modules"]) == set()
    # The fast path still prints the complete receipt.
    lines = result.stderr.splitlines()
    assert len(lines) == 3
    assert "hello finished after" in lines[0]
    assert "maxwell: used " in lines[1]
    assert lines[2].endswith("conservation ok")

    # Another module is compiled, but the machine is not measured again.
    (record,) = (tmp_path / "cache").glob("measured/*/calibration/*.json")
    before = record.read_bytes()
    other, _ = traced_cli("run", "samples:scientist.wasm", "--", "10", "20")
    assert "maxwell.engine.drivers.wasm.compile_main" in spawned_entry_points(other)
    assert record.read_bytes() == before


@pytest.mark.parametrize(
    ("words", "variables"),
    [
        (["--version"], {}),
        (["--help"], {}),
        (["run", "-h"], {}),
        ([], {"_MAXWELL_COMPLETE": "bash_complete", "COMP_WORDS": "maxwell ", "COMP_CWORD": "1"}),
        ([], {"_MAXWELL_COMPLETE": "bash_complete", "COMP_WORDS": "maxwell run --",
              "COMP_CWORD": "2"}),
    ],
)  # fmt: skip
def test_help_version_and_completion_do_not_import_engine(traced_cli, words, variables):
    trace, _ = traced_cli(*words, **variables)
    assert trace["started"] == []
    assert (HEAVY | {"msgspec"}) & set(trace["modules"]) == set()


def admitted(cache, directory, path):
    directory.mkdir(exist_ok=True)
    admissions = ModuleCompiler(directory, cache, child_environment())
    return admissions.admit_all([("hello", path)])[path]


@pytest.mark.parametrize("use_cache", [False, True])
def test_artifact_in_use_is_never_overwritten(tmp_path, use_cache):
    """Readmission replaces the artifact; truncating it in place would crash a running cell."""
    path = resolve_module("samples:hello.wasm", tmp_path)
    admissions = ModuleCompiler(
        tmp_path, tmp_path / "cache" if use_cache else None, child_environment()
    )
    artifact = admissions.admit_all([("a", path)])[path].artifact
    with artifact.open("rb") as running:
        code = running.read()
        again = admissions.admit_all([("b", path)])[path]
        assert again.artifact == artifact
        assert again.info.cached == use_cache
        assert os.fstat(running.fileno()).st_ino != artifact.stat().st_ino
        assert os.pread(running.fileno(), len(code) + 1, 0) == code
    assert [file.name for file in tmp_path.glob("*.*")] == [artifact.name], "no drafts are left"


def test_cached_code_matches_compiled_code(tmp_path):
    path, cache = resolve_module("samples:hello.wasm", tmp_path), tmp_path / "cache"
    first = admitted(cache, tmp_path / "a", path)
    second = admitted(cache, tmp_path / "b", path)
    assert (first.info.cached, second.info.cached) == (False, True)
    assert second.artifact.read_bytes() == first.artifact.read_bytes()
    assert second.artifact.is_relative_to(tmp_path / "b"), "a private copy"
    assert (second.digest, second.info.imports) == (first.digest, first.info.imports)


@pytest.mark.parametrize("damage", ["empty", "short", "flipped", "foreign"])
def test_corrupt_cached_code_is_never_loaded(tmp_path, damage):
    path, cache = resolve_module("samples:hello.wasm", tmp_path), tmp_path / "cache"
    code = admitted(cache, tmp_path / "a", path).artifact.read_bytes()
    (file,) = (cache / "compiled/ready").iterdir()
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(
        {"empty": b"", "short": data[:1_000], "flipped": data, "foreign": b"\x93\x01\x02\x03"}[
            damage
        ]
    )
    assert admitted(cache, tmp_path / "b", path).artifact.read_bytes() == code
