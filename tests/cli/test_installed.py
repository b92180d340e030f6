"""Tests installation from a wheel and from a git URL into fresh environments.

The git install uses a temporary repository built from the working tree. Both installs run without
cargo on PATH and, where supported, without a network.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.conftest import REPOSITORY
from cli.shell import C_PAGE, C_PAGE_FILES, run_page

pytestmark = [pytest.mark.slow, pytest.mark.native]

PACKAGED_FILES = (
    "maxwell/_native.pyi",
    "maxwell/py.typed",
    "maxwell/cli/demo.toml",
    "maxwell/executor/confine/bin/maxwell",
    "maxwell/prepare/guests.txt",
    *(
        file.relative_to(REPOSITORY / "python").as_posix()
        for directory in ("engine/kernel/bpf", "node_image")
        for file in sorted((REPOSITORY / "python/maxwell" / directory).rglob("*"))
        if file.is_file() and file.suffix != ".pyc"
    ),
    *(
        f"maxwell/{folder}/{file.relative_to(REPOSITORY / source)}"
        for folder, source in (("docs", "docs"), ("sdk", "guests/sdk"), ("examples", "examples"))
        for file in sorted((REPOSITORY / source).rglob("*"))
        if file.is_file()
        and file.suffix not in {".py", ".pyc", ".css"}
        and not {"_build", "runs"} & set(file.parts)
    ),
)
"""Data files that the package must include: stubs, the manual, C headers, examples, the kernel
scheduler and the node image's files."""
AGENT = "maxwell/vm/bin/maxwell-vm-agent"
IS_X86_64 = platform.machine() == "x86_64"


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A temporary git repository with the working tree's non-ignored files."""
    directory = tmp_path_factory.mktemp("clone")
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        check=True,
    )
    for name in filter(None, listed.stdout.split("\0")):
        if os.path.lexists(REPOSITORY / name):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(REPOSITORY / name, directory / name, follow_symlinks=False)
    identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
    for command in (["init", "--quiet"], ["add", "--all"], ["commit", "--quiet", "-m", "all"]):
        subprocess.run(["git", *identity, *command], cwd=directory, check=True)
    return directory


@pytest.fixture(scope="module")
def wheel() -> Path:
    """The wheel that `make wheel` builds."""
    subprocess.run(["make", "wheel"], cwd=REPOSITORY, check=True)
    (built,) = (REPOSITORY / "dist").glob("*.whl")
    return built


@pytest.fixture(scope="module", params=["wheel", "git"])
def environment(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """A fresh virtual environment with Maxwell in it."""
    directory = tmp_path_factory.mktemp(request.param)
    requirement = (
        str(request.getfixturevalue("wheel"))
        if request.param == "wheel"
        else f"git+file://{request.getfixturevalue('repository')}"
    )
    subprocess.run([sys.executable, "-m", "venv", directory / "venv"], check=True)
    # Constrain dependencies to the tested versions.
    constraints = REPOSITORY / "requirements/run.txt"
    pip = [directory / "venv/bin/pip", "install", "--quiet", "--constraint", constraints]
    subprocess.run([*pip, requirement], check=True)
    yield directory / "venv"
    shutil.rmtree(directory)


def shell_environment(environment: Path, home: Path) -> dict[str, str]:
    """Returns environment variables with the virtualenv on PATH and no Rust toolchain."""
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    variables = {
        "PATH": f"{environment}/bin:/usr/bin:/bin",
        "HOME": str(home),
        "MAXWELL_CORE_POWER": os.environ["MAXWELL_CORE_POWER"],
        # Share only the download and C library caches between tests; they take minutes to fill.
        "PIP_CACHE_DIR": os.environ.get("PIP_CACHE_DIR") or str(caches / "pip"),
        "PIP_CONSTRAINT": str(REPOSITORY / "requirements/run.txt"),
        "ZIG_GLOBAL_CACHE_DIR": str(caches / "zig"),
    }
    assert shutil.which("cargo", path=variables["PATH"]) is None
    return variables


def test_wheel_is_abi3_and_includes_data_files(wheel: Path) -> None:
    assert wheel.name.startswith("maxwell_hypervisor-")
    assert "-cp311-abi3-" in wheel.name
    names = set(zipfile.ZipFile(wheel).namelist())
    samples = {f"maxwell/samples/{name}.wasm" for name in ("hello", "scientist", "leech", "hog")}
    assert {"maxwell/_native.abi3.so", *samples, *PACKAGED_FILES} - names == set()
    assert (AGENT in names) == IS_X86_64
    unwanted = {name for name in names if "test_" in name or name.endswith((".rs", ".c"))}
    assert unwanted == {"maxwell/engine/kernel/bpf/scheduler.bpf.c"}  # The object's GPL source.


def test_sdist_has_all_sources_and_no_build_output(repository: Path, tmp_path: Path) -> None:
    code = "import sys; from tools import build_backend; build_backend.build_sdist(sys.argv[1])"
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run([sys.executable, "-Bc", code, tmp_path], cwd=repository, env=environ, check=True)
    (archive,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(archive) as tar:
        names = {name.partition("/")[2] for name in tar.getnames()}
        tar.extractall(tmp_path / "unpacked", filter="data")
    # The agent compiles from the unpacked archive only if its workspace matches Cargo.lock.
    (source,) = (tmp_path / "unpacked").iterdir()
    subprocess.run([sys.executable, source / "tools/build_agent.py"], check=True)
    assert (source / "python" / AGENT).exists() == IS_X86_64
    assert f"python/{AGENT}" not in names
    needed = {f"python/{name}" for name in PACKAGED_FILES}
    needed |= {"tools/build_backend.py", "guests/build.py", "guests/hello.c", "Cargo.lock"}
    needed.add("tools/build_bpf.py")
    # The samples are prebuilt, so that building the package needs no C compiler.
    samples = "python/maxwell/samples/"
    needed |= {f"{samples}hello.wasm", f"{samples}samples.sums"}
    assert needed - names == set()
    built = {name for name in names if name.endswith((".so", ".wasm"))}
    assert not [name for name in built if not name.startswith(samples)]


def test_installed_package_runs_main_subcommands(environment: Path, tmp_path: Path) -> None:
    isolated = ["unshare", "--net"] if os.geteuid() == 0 and shutil.which("unshare") else []
    for arguments in (
        ["--version"],
        ["doctor"],
        ["run", "samples:hello.wasm", "--", "Ada"],
        ["demo", "--out", "run"],
        ["docs", "fleet-file"],
        ["examples", "examples"],
        ["run", "examples/information.toml", "--out", "information"],
    ):
        result = subprocess.run(
            [*isolated, environment / "bin/maxwell", *arguments],
            cwd=tmp_path,
            env=shell_environment(environment, tmp_path),
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert result.returncode == 0, (arguments, result.stdout, result.stderr)
    assert (tmp_path / "run/report.json").exists()
    assert (tmp_path / "information/report.json").exists()


@pytest.mark.skipif(not IS_X86_64, reason="VMs need x86-64")
def test_installed_package_boots_a_vm(
    environment: Path, vm_environment: Path, tmp_path: Path
) -> None:
    variables = shell_environment(environment, tmp_path) | {"MAXWELL_VM_DIR": str(vm_environment)}
    (tmp_path / "work").mkdir()
    argv = ["maxwell", "run", "--emulate", "--budget", "1kJ", "--", "hostname"]
    output = subprocess.check_output(argv, cwd=tmp_path / "work", env=variables, text=True)
    assert output == "maxwell\n"


def test_c_how_to_works_with_installed_package(environment: Path, tmp_path: Path) -> None:
    for name, text in C_PAGE_FILES.items():
        (tmp_path / name).write_text(text)
    result = run_page(C_PAGE, tmp_path, shell_environment(environment, tmp_path))
    assert [step for step in result if step.failed] == []
    assert "finished" in "".join(step.output for step in result)
