"""Tests `maxwell image build` and the kernel download against local package repositories."""

from __future__ import annotations

import functools
import http.server
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.kernel import ensure_kernel
from maxwell.runtimes.vm.images.store import find_image, list_images, resolve_image
from maxwell.runtimes.vm.images.tools import PACKAGES, find_tool
from support.cli.invocation import Maxwell
from support.package_index import WHEEL, package_index, wheel
from support.program import HANG_S, await_true, children_of, is_running
from support.runtimes.vm.images.prepare_mirror import MIRROR
from support.runtimes.vm.images.samples import (
    ELF,
    bzimage,
    debian_package,
    debris,
    extract,
    kernel_tree,
    stored_image,
    write_package_index,
)


@pytest.fixture
def sources(store: Path, here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of package sources, initially empty. A stand-in kernel is configured."""
    monkeypatch.setenv("MAXWELL_VM_KERNEL", str(kernel_tree(here / "kernel")))
    return Path(os.environ["MAXWELL_VM_APT_SOURCES"])


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def start_build() -> subprocess.Popen[bytes]:
    argv = [sys.executable, "-m", "maxwell", "image", "build"]
    return subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


@pytest.mark.parametrize(
    ("arguments", "tool"),
    [
        (["build"], "mkfs.erofs"),
        (["build"], "bwrap"),
        (["build"], "zstd"),
        (["import", "localhost:1/agent"], "skopeo"),
        (["import", "localhost:1/agent"], "umoci"),
    ],
)
def test_missing_tool_names_its_package(
    maxwell: Maxwell, store: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], tool: str
) -> None:
    directory = store.with_name("bin")
    directory.mkdir()
    for name in PACKAGES.keys() - {tool}:
        (directory / name).symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(directory))
    if find_tool(tool):
        pytest.skip(f"{tool} is in /usr/sbin")
    error = maxwell("image", *arguments).err
    assert f"{tool} is not installed [MX2101]" in error
    assert f"`sudo apt-get install {PACKAGES[tool]}`" in error


@pytest.mark.parametrize(
    "option", ["--package=--force", "--package=?true", "--package=bash-", "--tag=Upper"]
)
def test_bad_names_are_rejected_before_any_work(maxwell: Maxwell, store: Path, option: str) -> None:
    assert "error: invalid" in maxwell("image", "build", option).err
    assert not store.exists()


@pytest.mark.usefixtures("sources")
def test_if_missing_keeps_an_existing_image(maxwell: Maxwell) -> None:
    image = stored_image("default")
    assert maxwell("image", "build", "--if-missing").out == f"{image.digest}\n"


@pytest.mark.slow
def test_kernel_download_prefers_6_12_and_ignores_an_unreachable_source(
    sources: Path, here: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("MAXWELL_VM_KERNEL")
    for metapackage, version in (("linux-image", "6.1"), ("linux-image-6.12", "6.12.1")):
        name = f"linux-image-{version}-cloud-amd64"
        tree = kernel_tree(here / version, ELF + version.encode())
        debian_package(here / "repository", name, tree, "initramfs-tools, linux-base")
        debian_package(here / "repository", f"{metapackage}-cloud-amd64", here / metapackage, name)
    write_package_index(here / "repository")
    sources.write_text(
        f"deb http://127.0.0.1:{closed_port}/ stable main\n"
        f"deb [trusted=yes] file:{here}/repository ./\n"
    )
    assert ensure_kernel(print).path.read_bytes() == ELF + b"6.12.1"


@pytest.mark.slow
def test_split_kernel_packages_through_deb822_sources_and_a_proxy(
    store: Path, here: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = here / "repository"
    shutil.rmtree(kernel_tree(here / "modules/usr") / "boot")
    (here / "binary/usr/lib/modules/7").mkdir(parents=True)
    (here / "binary/usr/lib/modules/7/vmlinuz").write_bytes(bzimage())
    debian_package(repository, "linux-modules-7", here / "modules")
    debian_package(repository, "linux-binary-7", here / "binary")
    debian_package(repository, "linux-image-7", here / "image", "linux-binary-7, linux-modules-7")
    debian_package(repository, "linux-image-cloud-amd64", here / "meta", "linux-image-7 (= 1)")
    write_package_index(repository)
    url = f"http://127.0.0.1:{closed_port}"

    class Proxy(http.server.SimpleHTTPRequestHandler):
        def translate_path(self, path: str) -> str:
            return super().translate_path(path.removeprefix(url))

    handler = functools.partial(Proxy, directory=str(repository))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        (here / "a.sources").write_text(f"Types: deb\nURIs: {url}\nSuites: ./\nTrusted: yes\n")
        (here / "apt.conf").write_text(
            f'Acquire::http::Proxy::127.0.0.1 "http://127.0.0.1:{proxy.server_port}";\n'
            f'APT::Update::Post-Invoke {{ "touch {here}/hook"; }};\n'
        )
        monkeypatch.setenv("MAXWELL_VM_APT_SOURCES", str(here / "a.sources"))
        monkeypatch.setenv("APT_CONFIG", str(here / "apt.conf"))
        try:
            assert "modules/01-erofs.ko" in ensure_kernel(print).files
        finally:
            proxy.shutdown()
    assert not (here / "hook").exists()


@pytest.mark.slow
def test_sources_without_the_kernel_or_packages(
    sources: Path, store: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources.write_text(f"deb http://127.0.0.1:{closed_port}/ stable main\n")
    with pytest.raises(VmError, match=r"(?s)cannot download packages.*Failed to fetch") as error:
        resolve_image("")
    assert error.value.code == "MX2104"
    monkeypatch.delenv("MAXWELL_VM_KERNEL")
    with pytest.raises(VmError, match="no package source has Debian's") as error:
        ensure_kernel(print)
    assert "MAXWELL_VM_KERNEL" in str(error.value.hint)
    assert debris(store) == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_interrupted_build(
    maxwell: Maxwell, sources: Path, store: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    # apt must not exit by itself.
    sources.with_name("apt.conf").write_text('Acquire::http::Timeout "1000";\n')
    monkeypatch.setenv("APT_CONFIG", str(sources.with_name("apt.conf")))
    existing = stored_image("default")
    with socket.create_server(("127.0.0.1", 0)) as mirror:
        mirror.settimeout(HANG_S)
        sources.write_text(f"deb http://127.0.0.1:{mirror.getsockname()[1]}/ stable main\n")
        with start_build() as build, mirror.accept()[0]:
            (watchdog,) = children_of(build.pid)
            tools = children_of(watchdog)
            build.send_signal(number)
            status = build.wait(HANG_S)
            await_true("apt has exited", lambda: not any(map(is_running, tools)))
    if number == signal.SIGKILL:
        assert debris(store) != []
        assert maxwell("image", "rm", "--untagged").code == 0
    else:
        assert status == 128 + number
    assert (list_images(), debris(store)) == ([existing], [])


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_default_image_contents(tmp_path: Path) -> None:
    image = find_image("default")
    assert image is not None
    script = """
        set -ex
        test "$(id -un)" = root
        test -s /etc/ssl/certs/ca-certificates.crt
        git init /tmp/repository; pip config list | grep global.break-system-packages
        python -c 'import ensurepip, venv; assert ensurepip.version()'
        curl --version; awk 'BEGIN {}'; ps; getent hosts localhost
        git -C /tmp/repository commit --allow-empty -m first; patch --version; visudo -c
        https_proxy=x ssh -G example | grep ^proxycommand
        test -z "$(ssh -G example | grep ^proxycommand)"
        test -z "$(dpkg --audit)"
        python -vc 'import asyncio, json, sqlite3, ssl, urllib.request' 2>/tmp/imports
        grep -q "code object from .*asyncio.*pyc" /tmp/imports
        ! grep "code object from .*[.]py'\\?$" /tmp/imports
    """
    run_in_tree(extract(image.path, tmp_path / "root"), ["bash", "-c", script], "check the image")


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
@pytest.mark.parametrize("name", ["default", "code-interpreter-v1"])
def test_builtin_image_programs(name: str) -> None:
    image = find_image(name)
    assert image is not None, "run `make test-vm-setup`"
    with image.path.open("rb") as file:
        sudo, ipython = map(Inodes(file).find, ["/usr/bin/sudo", "/usr/local/bin/ipython"])
    assert (sudo.mode & 0o7777, sudo.uid) == (0o4755, 0)
    assert (ipython is None) == (name == "default")


@pytest.mark.parametrize("name", ["default", "code-interpreter-v1", "coding-v1"])
@pytest.mark.usefixtures("store")
def test_builtin_images_are_built_once(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    builds = []

    def build_image(names, progress):
        builds.append(names)
        return stored_image(*names)

    monkeypatch.setattr("maxwell.runtimes.vm.images.build.build_image", build_image)
    with ThreadPoolExecutor(4) as pool:
        images = list(pool.map(resolve_image, [name] * 4))
    assert (builds, images) == ([[f"{name}:latest"]], [find_image(name)] * 4)


@pytest.fixture
def mirror(sources: Path) -> None:
    assert (MIRROR / "Packages").exists(), (
        "run `make test-mirror-setup`, which downloads the packages"
    )
    sources.write_text(f"deb [trusted=yes] file:{MIRROR} ./\n")


@pytest.mark.slow
@pytest.mark.usefixtures("mirror")
def test_concurrent_first_uses_build_one_image(store: Path) -> None:
    code = "from maxwell.runtimes.vm.images.store import resolve_image; resolve_image('', print)"
    argv = [sys.executable, "-c", code]
    processes = [subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    output = "".join(process.communicate()[0] for process in processes)
    assert [process.returncode for process in processes] == [0, 0, 0]
    assert output.count("writing the image") == output.count("packages: 100%") == 1
    assert (len(list_images()), debris(store)) == (1, [])


@pytest.mark.slow
@pytest.mark.usefixtures("mirror")
@pytest.mark.parametrize("source", ["index", "find-links"])
def test_extra_packages_and_requirements(
    maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(here))
    monkeypatch.setenv("PIP_CONFIG_FILE", str(here / "pip.conf"))
    (here / "requirements.txt").write_text("-r included.txt\n")
    (here / "included.txt").write_text("greeting==1.0\n")
    (here / "wheels").mkdir()
    (here / "wheels" / WHEEL).write_bytes(wheel())
    with package_index("127.0.0.1") as address:
        setting = f"index-url = http://{address}/simple"
        if source == "find-links":
            setting = f"no-index = true\nfind-links = {here}/wheels"
        (here / "pip.conf").write_text(f"[global]\n{setting}\n[install]\nuser = true\n")
        result = maxwell("image", "build", "-t", "agent", "-p", "jq", "-r", "requirements.txt")
    assert result.code == 0, result.err
    root = extract(resolve_image("agent").path, here / "root")
    run_in_tree(root, ["sh", "-c", "jq --version && python -sm greeting"], "check the image")
