"""Tests installation from a wheel and from a git URL into fresh environments.

The wheel is installed without building anything, under two of conda-forge's Pythons: the oldest
supported one with the lowest declared dependencies, and the newest with the newest. The git install
uses a temporary repository built from the working tree. All installs run outside the checkout,
without cargo on PATH and, where supported, without a network.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import price_lists
from support.cli.shell import C_PAGE, C_PAGE_FILES, check_readme_example, run_page
from support.guests import REPOSITORY
from support.program import HANG_S, await_true

pytestmark = [pytest.mark.slow, pytest.mark.native, pytest.mark.tier("ci")]

PACKAGED_FILES = (
    "maxwell/_native.pyi",
    "maxwell/py.typed",
    "maxwell/cli/commands/guest_help.txt",
    "maxwell/cli/demo.toml",
    "maxwell/runtimes/command/confine/bin/maxwell",
    "maxwell/config/prepare/guests.txt",
    "maxwell/proofs/transformers/catalog.json",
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
AGENT = "maxwell/runtimes/vm/bin/maxwell-vm-agent"
SUPERVISOR = "maxwell/runtimes/command/bin/maxwell-supervisor"
IS_X86_64 = platform.machine() == "x86_64"
PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
ALL_EXTRAS = f"[{','.join(PROJECT['optional-dependencies'])}]"
UV = Path(sys.executable).with_name("uv")
UV_ENVIRON = {**os.environ, "UV_PYTHON_DOWNLOADS": "never"}
ONLY_BINARY = ("--only-binary", ":all:")
COPY_TIMES = f"""#!/bin/sh
find crates -name '*.rs' -exec touch --reference={shlex.quote(str(REPOSITORY))}/{{}} {{}} ';'
"""
"""A git hook that lets Cargo reuse the crates that `make` has compiled from the same sources."""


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
    """This architecture's wheel."""
    built = list((REPOSITORY / "dist").glob(f"*_{platform.machine()}.whl"))
    assert len(built) == 1, "run `make test-install`"
    return built[0]


def conda_python(version: str, prefix: Path) -> Path:
    """Installs a conda-forge build of Python, which lacks `os.pidfd_open` and others."""
    assert shutil.which("micromamba"), "install micromamba: https://mamba.readthedocs.io"
    # A package cache of its own, because parallel workers would wait for each other's lock.
    create = ["micromamba", "create", "--quiet", "--yes", "--root-prefix", prefix.parent / "mamba"]
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, *channel, "--prefix", prefix, f"python={version}", "pip"], check=True)
    return prefix / "bin/python"


def install_lowest(prefix: Path, request: pytest.FixtureRequest) -> None:
    python = conda_python("3.14", prefix)
    # uv applies `lowest-direct` only to the requirements that are named here.
    install = [UV, "pip", "install", "--quiet", "--python", python, "--resolution", "lowest-direct"]
    requirements = [request.getfixturevalue("wheel"), *PROJECT["dependencies"]]
    subprocess.run([*install, *ONLY_BINARY, *requirements], env=UV_ENVIRON, check=True)


def install_newest(prefix: Path, request: pytest.FixtureRequest) -> None:
    install = [conda_python("3.15", prefix), "-m", "pip", "install", "--quiet", "--no-compile"]
    requirement = f"{request.getfixturevalue('wheel')}{ALL_EXTRAS}"
    subprocess.run([*install, *ONLY_BINARY, requirement], check=True)


def install_from_git(prefix: Path, request: pytest.FixtureRequest) -> None:
    subprocess.run([sys.executable, "-m", "venv", prefix], check=True)
    install = [prefix / "bin/pip", "install", "--quiet", "--no-compile"]
    tested_versions = ["--constraint", REPOSITORY / "requirements/run.txt"]
    requirement = f"git+file://{request.getfixturevalue('repository')}"
    hook = prefix.with_name("template") / "hooks/post-checkout"
    hook.parent.mkdir(parents=True)
    hook.write_text(COPY_TIMES)
    hook.chmod(0o755)
    environ = {**os.environ, "GIT_TEMPLATE_DIR": str(hook.parents[1])}
    subprocess.run([*install, *tested_versions, requirement], env=environ, check=True)


INSTALLERS = {"wheel": install_lowest, "newest": install_newest, "git": install_from_git}


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in INSTALLERS],
)
def environment(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """A fresh Python environment with Maxwell in it."""
    directory = tmp_path_factory.mktemp(request.param)
    INSTALLERS[request.param](directory / "env", request)
    yield directory / "env"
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
        "PIP_CONSTRAINT": " ".join(
            f"{REPOSITORY}/requirements/{name}.txt" for name in ("run", "extras", "compiler")
        ),
        "ZIG_GLOBAL_CACHE_DIR": str(caches / "zig"),
        # The cache's keys contain the path of the library's sources, which are the same everywhere.
        "ZIG_LIB_DIR": str(Path(sysconfig.get_path("purelib"), "ziglang/lib")),
    }
    assert shutil.which("cargo", path=variables["PATH"]) is None
    return variables


def test_wheel_is_abi3_and_includes_data_files(wheel: Path) -> None:
    assert wheel.name.startswith("maxwell_hypervisor-")
    assert wheel.name.endswith(f"-cp314-abi3-manylinux_2_28_{platform.machine()}.whl")
    names = set(zipfile.ZipFile(wheel).namelist())
    samples = {f"maxwell/samples/{name}.wasm" for name in ("hello", "scientist", "leech", "hog")}
    assert {"maxwell/_native.abi3.so", *samples, *PACKAGED_FILES} - names == set()
    assert {AGENT, SUPERVISOR} <= names
    unwanted = {name for name in names if "test_" in name or name.endswith((".rs", ".c"))}
    assert unwanted == {"maxwell/engine/kernel/bpf/scheduler.bpf.c"}  # The object's GPL source.


def test_native_module_needs_only_glibc_2_28(wheel: Path, tmp_path: Path) -> None:
    """A function that glibc 2.28 lacks links without a version, which maturin's audit misses."""
    module = zipfile.ZipFile(wheel).extract("maxwell/_native.abi3.so", tmp_path)
    listing = subprocess.check_output(["nm", "--dynamic", "--undefined-only", module], text=True)
    required = re.findall(r"^\s+U (?!_?Py)(\S+)", listing, re.MULTILINE)
    assert [name for name in required if "@" not in name] == []
    assert 2 <= max(map(int, re.findall(r"@GLIBC_2\.(\d+)", listing))) <= 28


@pytest.mark.parametrize("version", ["3.14", "3.15"])
@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_every_dependency_has_a_wheel(version: str, machine: str) -> None:
    target = f"{machine}-manylinux_2_28"
    resolve = [UV, "pip", "compile", "--quiet", "--all-extras", *ONLY_BINARY, "pyproject.toml"]
    resolve += ["--python-version", version, "--python-platform", target]
    resolved = subprocess.check_output(resolve, cwd=REPOSITORY, env=UV_ENVIRON, text=True)
    assert "aiohttp==" in resolved


def test_uvx_runs_the_wheel(wheel: Path, tmp_path: Path) -> None:
    uvx = [UV.with_name("uvx"), "--quiet", "--python", sys.executable, wheel]
    argv = [*uvx, "run", "--budget", "1kJ", "--", "echo", "hello"]
    assert subprocess.check_output(argv, cwd=tmp_path, env=UV_ENVIRON, text=True) == "hello\n"


# It shares Cargo's target directory with the git install.
@pytest.mark.xdist_group("git")
def test_sdist_has_all_sources_and_no_build_output(tmp_path: Path) -> None:
    (archive,) = (REPOSITORY / "dist").glob("*.tar.gz")
    with tarfile.open(archive) as tar:
        names = {name.partition("/")[2] for name in tar.getnames()}
    (tmp_path / "unpacked").mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path / "unpacked"], check=True)
    # The agent compiles from the unpacked archive only if its workspace matches Cargo.lock.
    (source,) = (tmp_path / "unpacked").iterdir()
    subprocess.run([sys.executable, source / "tools/build_agent.py"], check=True)
    assert (source / "python" / AGENT).exists()
    subprocess.run([sys.executable, source / "tools/build_supervisor.py"], check=True)
    assert (source / "python" / SUPERVISOR).exists()
    assert not {f"python/{AGENT}", f"python/{SUPERVISOR}"} & names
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
            timeout=3 * HANG_S,  # CI runs this beside the lints and a compiler.
            check=False,
        )
        assert result.returncode == 0, (arguments, result.stdout, result.stderr)
    assert (tmp_path / "run/report.json").exists()
    assert (tmp_path / "information/report.json").exists()


def test_installed_package_has_the_prices_of_a_checkout(environment: Path, tmp_path: Path) -> None:
    """The newest `genai-prices` must keep the corrections, and read a published list."""
    variables = shell_environment(environment, tmp_path) | {"XDG_STATE_HOME": str(tmp_path)}
    program = (
        "import json, pathlib, price_lists; print(json.dumps(price_lists.listed_usd())); "
        "price_lists.PublishedList().write(pathlib.Path('list.json'))"
    )
    shutil.copy(price_lists.__file__, tmp_path)
    listed = subprocess.check_output(["python", "-c", program], cwd=tmp_path, env=variables)
    assert json.loads(listed) == price_lists.CORRECTED_USD
    update = ["maxwell", "prices", "update", "list.json"]
    subprocess.run(update, cwd=tmp_path, env=variables, check=True)


def test_installed_package_runs_the_readme_example(environment: Path, tmp_path: Path) -> None:
    variables = shell_environment(environment, tmp_path)
    subprocess.run(["maxwell", "examples", "examples"], cwd=tmp_path, env=variables, check=True)
    check_readme_example(tmp_path, variables)


def test_installed_package_runs_a_command_a_node_job_and_a_race(
    environment: Path, tmp_path: Path
) -> None:
    # The node's socket path must be short, and that of the home directory is near the limit.
    variables = shell_environment(environment, tmp_path) | {"XDG_STATE_HOME": str(tmp_path)}

    def maxwell(*arguments: str) -> str:
        argv = ["maxwell", *arguments]
        result = subprocess.run(
            argv, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=3 * HANG_S
        )
        assert result.returncode == 0, (arguments, result.stdout, result.stderr)
        assert "Traceback" not in result.stderr
        assert "Warning" not in result.stderr
        return result.stdout

    job = ["--", "python", "-c", "print(6 * 7)"]
    assert maxwell("run", "--budget", "1kJ", *job) == "42\n"

    race = ["race", "--budget", "1kJ", "--minimize", r"loss=(\S+)", "--vary", "n=3,1,2", "--json"]
    trials = json.loads(maxwell(*race, "--", "echo", "loss={n}"))["trials"]
    assert [trial["value"] for trial in trials] == [1, 2, 3]

    up = ["maxwell", "up", "--no-web-ui", "--budget", "100kJ"]
    with subprocess.Popen(up, cwd=tmp_path, env=variables) as node:
        try:
            status = ["maxwell", "ps"]
            await_true(
                "the node answers",
                lambda: not subprocess.run(status, env=variables, capture_output=True).returncode,
                while_runs=node,
            )
            maxwell("submit", "--name", "answer", "--funds", "1kJ", "--wait", *job)
            assert maxwell("logs", "answer") == "42\n"
            variables["MAXWELL_GRANT"] = maxwell("grant", "new", "2kJ").strip()
            maxwell("submit", "--funds", "1kJ", "--wait", "samples:hello.wasm")
        finally:
            node.terminate()
    assert node.returncode == 0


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
