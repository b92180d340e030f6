"""Tests resolution of module references: paths, `pypi:`, `samples:` and `cache:`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest

from maxwell.config.module_resolver import resolve_folder, resolve_module
from maxwell.errors import ModuleError
from maxwell.util.cache_dir import cache_dir

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A site-packages directory on `sys.path` with one installed distribution."""
    directory = tmp_path / "site"
    info = directory / "yowasp_demo-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: yowasp-demo\nVersion: 1.0\n")
    files = ["demo/place.wasm", "demo/a/tool.wasm", "demo/b/tool.wasm", "demo/gone.wasm"]
    (info / "RECORD").write_text("".join(f"{name},,\n" for name in files))
    for name in files[:-1]:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(b"\0asm")
    monkeypatch.setattr(sys, "path", [str(directory), *sys.path])
    return directory


def resolve_error(ref: str, base: Path, environ: dict[str, str] | None = None) -> ModuleError:
    with pytest.raises(ModuleError) as caught:
        resolve_module(ref, base, environ=environ or {"MAXWELL_CACHE_DIR": str(base / "cache")})
    assert caught.value.exit_code == 127
    return caught.value


def test_paths(tmp_path: Path) -> None:
    (tmp_path / "leech.wasm").write_bytes(b"\0asm")
    assert resolve_module("leech.wasm", tmp_path) == tmp_path / "leech.wasm"
    assert resolve_module(str(tmp_path / "leech.wasm"), tmp_path / "x") == tmp_path / "leech.wasm"
    error = resolve_error("leach.wasm", tmp_path)
    assert (error.code, error.hint) == ("MX1101", "did you mean 'leech.wasm'?")
    assert "is a directory" in resolve_error(".", tmp_path).message
    assert "/no does not exist" in str(resolve_error("no/x.wasm", tmp_path).hint)


def test_package_name_is_normalized(site: Path) -> None:
    for package in ("yowasp-demo", "yowasp_demo", "YoWASP.Demo"):
        found = resolve_module(f"pypi:{package}/place.wasm", site)
        assert found == site / "demo/place.wasm"


def test_ambiguous_path_suffix_is_rejected(site: Path) -> None:
    assert resolve_module("pypi:yowasp-demo/a/tool.wasm", site) == site / "demo/a/tool.wasm"
    error = resolve_error("pypi:yowasp-demo/tool.wasm", site)
    assert error.code == "MX1103"
    assert error.hint == "use a more specific path: demo/a/tool.wasm, demo/b/tool.wasm"
    assert "2 files" in error.message


def test_file_missing_from_package(site: Path) -> None:
    error = resolve_error("pypi:yowasp-demo/plaice.wasm", site)
    assert (error.code, error.hint) == ("MX1103", "did you mean 'place.wasm'?")
    assert "has no file 'gone.wasm'" in resolve_error("pypi:yowasp-demo/gone.wasm", site).message


def test_missing_package_falls_back_to_cache(tmp_path: Path) -> None:
    error = resolve_error("pypi:no-such-thing/x.wasm", tmp_path)
    assert error.code == "MX1102"
    assert error.hint is not None
    assert f"`{sys.executable} -m pip install no-such-thing`, or copy the file to " in error.hint
    cached = tmp_path / "cache/pypi/no-such-thing/x.wasm"
    assert str(cached) in error.hint
    cached.parent.mkdir(parents=True)
    cached.write_bytes(b"\0asm")
    environ = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    assert resolve_module("pypi:No_Such.Thing/x.wasm", tmp_path, environ=environ) == cached


@pytest.mark.parametrize(
    "ref",
    [
        "", "pypi:", "pypi:x", "pypi:x/", "pypi:/x.wasm", "pypi:x/../y.wasm", "pypi:x//etc/passwd",
        "pypi:-x/y.wasm", "http:x", "a\0b", "cache:", "cache:/etc", "cache:a/../../b",
    ],
)  # fmt: skip
def test_malformed_reference_is_rejected(ref: str, tmp_path: Path) -> None:
    error = resolve_error(ref, tmp_path)
    assert error.code == "MX1100"
    assert error.hint


def test_samples(tmp_path: Path) -> None:
    error = resolve_error("samples:no-such-sample.wasm", tmp_path)
    assert error.code == "MX1104"
    assert error.hint
    assert resolve_error("samples:../units.py", tmp_path).code == "MX1104"
    assert resolve_error("samples:", tmp_path).code == "MX1104"
    try:
        found = resolve_module("samples:hello.wasm", tmp_path)
    except ModuleError:
        pytest.skip("samples are not built")
    assert found.read_bytes()[:4] == b"\0asm"


def test_cache_references(tmp_path: Path) -> None:
    environ = {"MAXWELL_CACHE_DIR": str(tmp_path)}
    (tmp_path / "fleet").mkdir()
    (tmp_path / "fleet/python.wasm").write_bytes(b"\0asm")
    found = resolve_module("cache:fleet/python.wasm", tmp_path / "x", environ=environ)
    assert found == tmp_path / "fleet/python.wasm"
    assert resolve_error("cache:fleet/pyhton.wasm", tmp_path, environ).hint is not None
    assert resolve_folder("cache:fleet", tmp_path / "x", environ=environ) == tmp_path / "fleet"
    with pytest.raises(ModuleError, match="no such directory") as caught:
        resolve_folder("cache:gone", tmp_path, environ=environ)
    assert "MAXWELL_CACHE_DIR" in str(caught.value.hint)


def test_relative_cache_directory_is_made_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert cache_dir({"MAXWELL_CACHE_DIR": "cache"}) == tmp_path / "cache"


def test_package_directory_references(site: Path) -> None:
    assert resolve_folder("pypi:yowasp-demo/a", site) == site / "demo/a"
    assert resolve_folder("pypi:yowasp-demo/demo", site) == site / "demo"
    with pytest.raises(ModuleError, match="no directory 'share'") as caught:
        resolve_folder("pypi:yowasp-demo/share", site)
    assert caught.value.code == "MX1103"
    with pytest.raises(ModuleError) as caught:
        resolve_folder("pypi:no-such-thing/share", site)
    assert caught.value.code == "MX1102"
