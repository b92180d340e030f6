"""Builds an image from the system's package sources, without root."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.apt import Apt
from maxwell.runtimes.vm.images.apt_sources import source_files
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.erofs import pack_image
from maxwell.runtimes.vm.images.image_file import ImageConfig
from maxwell.runtimes.vm.images.kernel import KERNEL_VARIABLE, cached_kernel
from maxwell.runtimes.vm.images.names import CODING_NAME, INTERPRETER_NAME, require_name
from maxwell.runtimes.vm.images.pip import pip_install
from maxwell.runtimes.vm.images.process import BUILT_IMAGE_ENV
from maxwell.runtimes.vm.images.staging import no_progress, staging_directory, translate_os_errors
from maxwell.runtimes.vm.images.store import Image, add_image
from maxwell.runtimes.vm.images.tools import (
    BUILD_TOOLS,
    KERNEL_TOOLS,
    find_tool,
    require_tools,
    require_x86_64,
    run_tool,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

ESSENTIAL_PACKAGES: Final = ("?or(?essential,?exact-name(usr-is-merged))", "mawk")
"""Packages may use these without declaring a dependency. `usr-is-merged` avoids installing Perl."""
DEFAULT_PACKAGES: Final = (
    "python3",
    "python-is-python3",
    "ca-certificates",
    "curl",
    "netbase",
    "procps",
)
_TOOLS: Final = ("apt", "git", "netcat-openbsd", "openssh-client", "patch", "sudo")
GUEST_PACKAGES: Final = (*DEFAULT_PACKAGES, *_TOOLS, "python3-pip", "python3-venv")
"""The packages of every VM image. Node images share only `DEFAULT_PACKAGES`. Debian's scripts
compile Python's standard library to bytecode."""
_CODING_PACKAGES: Final = ("build-essential", "nodejs", "npm", "pkg-config", "python3-dev", "unzip")
INTERPRETER_PACKAGES: Final = ("ipython", "matplotlib", "numpy", "pandas", "pillow")
"""Installed with pip, because Debian's matplotlib depends on SciPy and a compiler."""
_MATPLOTLIB_DIRECTORY: Final = "/var/cache/matplotlib"
_PACKAGE: Final = re.compile(r"[a-z0-9][a-z0-9+.-]*[a-z0-9+]([=/][\w.+:~-]+)?", re.ASCII)
_PACKAGE_MOUNT: Final = "/run/packages"
_MERGED_DIRECTORIES: Final = ("bin", "sbin", "lib", "lib64")
_EXCLUDED: Final = (
    "usr/share/doc/*/*",
    "usr/share/info/*",
    "usr/share/locale/*/*",
    "usr/share/man/man*/*",
    "usr/share/man/*/man*/*",
)
DPKG_OPTIONS: Final = (
    *(f"path-exclude=/{pattern}" for pattern in _EXCLUDED),
    "path-include=/usr/share/doc/*/copyright",
)
_CONFIGURATION: Final = {
    "etc/dpkg/dpkg.cfg.d/maxwell": "".join(f"{option}\n" for option in DPKG_OPTIONS),
    # A guest's root file system is discarded on exit, so pip may install into it.
    "etc/pip.conf": "[global]\nbreak-system-packages = true\nroot-user-action = ignore\n"
    "disable-pip-version-check = true\n",
    "usr/sbin/policy-rc.d": "#!/bin/sh\n# Keeps packages from starting services.\nexit 101\n",
    "var/lib/dpkg/status": "",
}
_FIRST_PACKAGES: Final = ("base-passwd", "mawk", "base-files", "dpkg", "libc6")
"""The other essential packages need these to be configured, in this order."""
_CLEAN_UP: Final = "rm -rf /var/log/*.log /var/cache/debconf/*-old /var/lib/dpkg/*-old /tmp/*"
GUEST_SETTINGS: Final = {
    "etc/ssh/ssh_config.d/maxwell.conf": b"Match host *,!localhost,!127.0.0.1,!::1 "
    b'exec "printenv https_proxy"\n'
    b"    ProxyCommand nc.openbsd -X connect -x ${https_proxy#http://} %h %p\n",
    # The proxy serves one request per connection.
    "etc/apt/apt.conf.d/90maxwell": b'Acquire::http::Pipeline-Depth "0";\n'
    b'Acquire::Languages "none";\nAPT::Get::Assume-Yes "true";\n',
    "etc/gitconfig": b"[user]\n\tname = Maxwell\n\temail = user@maxwell.invalid\n",
    "etc/sudoers.d/maxwell": b'Defaults env_keep += "http_proxy https_proxy no_proxy HTTP_PROXY '
    b'HTTPS_PROXY NO_PROXY PIP_* DEBIAN_FRONTEND"\n',
}


def build_image(
    names: Sequence[str],
    *,
    packages: Sequence[str] = (),
    pip_packages: Sequence[str] = (),
    requirements: Sequence[Path] = (),
    progress: Progress = no_progress,
) -> Image:
    """Builds and stores an image of the host's distribution with Python, pip and git.

    An image named `INTERPRETER_NAME` also gets IPython and libraries for data analysis, and one
    named `CODING_NAME` gets a compiler and Node.js.

    Args:
        packages: packages to install in addition to `GUEST_PACKAGES`.
        pip_packages: requirement specifiers for pip.
        requirements: requirements files for pip.

    Raises:
        VmError: MX2101 if a tool is missing, MX2104 if the build fails.
    """
    names = [require_name(name) for name in names]
    check_build(packages)
    if CODING_NAME in names:
        packages = [*_CODING_PACKAGES, *packages]
    is_interpreter = INTERPRETER_NAME in names
    if is_interpreter:
        pip_packages = [*INTERPRETER_PACKAGES, *pip_packages]
    with translate_os_errors("build the image"), staging_directory() as staging:
        root = staging / "root"
        _install_packages(staging, root, [*GUEST_PACKAGES, *packages], progress)
        if pip_packages or requirements:
            pip_install(root, pip_packages, requirements, progress)
        env = {**BUILT_IMAGE_ENV, **(_cache_fonts(root) if is_interpreter else {})}
        pack_image(root, staging / "image", env, ImageConfig(), progress)
        return add_image(staging / "image", names=names)


def check_build(packages: Sequence[str], extra_tools: Sequence[str] = ()) -> None:
    """Rejects invalid package names and unsuitable hosts before anything is downloaded."""
    for package in packages:
        if _PACKAGE.fullmatch(package) is None:
            raise VmError(
                f"invalid package name: {package!r}",
                code="MX2104",
                hint="give a name such as `git`, `git=VERSION` or `git/RELEASE`",
            )
    require_x86_64()
    if find_tool("apt-get") is None:
        raise VmError(
            "cannot build an image: this system has no apt",
            code="MX2101",
            hint="import one instead: `maxwell image import python:3-slim --tag default`; "
            "`maxwell docs vm-images` has the steps for Fedora",
        )
    # The kernel is downloaded next, so one error names all the packages to install.
    has_kernel = bool(os.environ.get(KERNEL_VARIABLE) or cached_kernel())
    tools = {*BUILD_TOOLS, *extra_tools, *(() if has_kernel else KERNEL_TOOLS)}
    require_tools(tools, "build an image")


def dpkg_progress(package_count: int, progress: Progress) -> Callable[[str], None]:
    """Returns a handler for dpkg's output lines that reports progress in steps of 20%."""
    steps: set[str] = set()
    reported = -1

    def report(line: str) -> None:
        nonlocal reported
        if match := re.match(r"(Unpacking|Setting up) \S+", line):
            steps.add(match[0])
        if (percent := min(100, 5 * len(steps) // (2 * package_count) * 20)) > reported:
            reported = percent
            progress(f"installing {package_count} packages: {percent}%")

    return report


def _cache_fonts(root: Path) -> dict[str, str]:
    """Saves each VM matplotlib's search for fonts. Returns the variables that select the cache."""
    env = {"MPLCONFIGDIR": _MATPLOTLIB_DIRECTORY}
    # matplotlib ignores a directory that its user cannot write to.
    script = 'python3 -c "import matplotlib.font_manager" && chmod 1777 "$MPLCONFIGDIR"'
    run_in_tree(root, ["sh", "-c", script], "list matplotlib's fonts", environ=env)
    return env


def _install_packages(
    staging: Path, root: Path, packages: Sequence[str], progress: Progress
) -> None:
    progress("reading the package lists")
    apt = Apt(staging / "apt")
    apt.update()
    if {"nodejs", "npm"} <= {*packages} and apt.provides("nodejs", "npm"):
        packages = [name for name in packages if name != "npm"]  # NodeSource's conflicts with it.
    progress("downloading packages")
    essential = apt.download_with_dependencies(ESSENTIAL_PACKAGES)
    archives = apt.download_with_dependencies([*ESSENTIAL_PACKAGES, *packages])
    _bootstrap(root, essential, progress)
    report = dpkg_progress(len(archives), progress)

    def run_dpkg(commands: Sequence[Sequence[str]]) -> None:
        script = "\n".join([*(shlex.join(["dpkg", *x]) for x in commands), _CLEAN_UP])
        (apt.archives / "install.sh").write_text(script)
        run_in_tree(
            root,
            ["sh", "-e", "install.sh"],
            "install the packages",
            options=["--ro-bind", apt.archives, _PACKAGE_MOUNT, "--chdir", _PACKAGE_MOUNT],
            hint="installation needs bubblewrap, which `maxwell doctor` checks, and cannot switch "
            "users; use `maxwell image import` for packages that do",
            on_line=report,
        )

    files = {path.name.partition("_")[0]: f"./{path.name}" for path in essential}
    first = [["--force-depends", "--install", files.pop(x)] for x in _FIRST_PACKAGES if x in files]
    run_dpkg([*first, ["--force-depends", "--unpack", *files.values()], ["--configure", "-a"]])
    plan = apt.plan_installation(packages, root / "var/lib/dpkg/status")
    run_dpkg([*(["--no-triggers", *x] for x in plan), ["--configure", "-a"]])
    settings = GUEST_SETTINGS | source_files(apt.indexes_of(root / "var/lib/dpkg/status"))
    _configure(staging / "settings", root, settings)
    shutil.rmtree(staging / "apt")


def _configure(directory: Path, root: Path, files: dict[str, bytes]) -> None:
    """Copies files from inside the tree, where a package's symlink cannot lead to the host."""
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    script = (
        f"umask 022; cp -r --no-preserve=mode {_PACKAGE_MOUNT}/etc /; chmod 440 /etc/sudoers.d/*;"
        f"echo debconf debconf/frontend select Noninteractive | debconf-set-selections; {_CLEAN_UP}"
    )
    options = ["--ro-bind", directory, _PACKAGE_MOUNT]
    run_in_tree(root, ["sh", "-ec", script], "configure the image", options=options)


def _bootstrap(root: Path, archives: Sequence[Path], progress: Progress) -> None:
    """Extracts enough packages for dpkg to run in the tree."""
    progress("extracting the base system")
    for archive in archives:
        run_tool(["dpkg-deb", "--extract", archive, root], f"extract {archive.name}")
    for name in _MERGED_DIRECTORIES:
        if (root / name).is_dir() and not (root / name).is_symlink():
            shutil.copytree(root / name, root / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(root / name)
        if not (root / name).is_symlink():
            (root / name).symlink_to(f"usr/{name}")
    for path in [path for pattern in _EXCLUDED for path in root.glob(pattern)]:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    for name, text in _CONFIGURATION.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755 if text.startswith("#!") else 0o644)
