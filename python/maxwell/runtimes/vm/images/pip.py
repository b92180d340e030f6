"""Installs Python packages into an image with the image's own pip."""

from __future__ import annotations

import configparser
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.chroot import run_in_tree

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Progress

_SETTINGS: Final = (
    "cert",
    "client-cert",
    "constraint",
    "default-timeout",
    "extra-index-url",
    "find-links",
    "index-url",
    "no-index",
    "proxy",
    "retries",
    "timeout",
    "trusted-host",
)
"""The user's pip settings that select packages. Those that select a destination are ignored."""
_PROXY_VARIABLES: Final = ("http_proxy", "https_proxy", "no_proxy", "all_proxy")
_HOST_CERTIFICATES: Final = "/etc/ssl/certs/ca-certificates.crt"
_HOST_MOUNT: Final = "/run/host"


def pip_install(
    root: Path,
    packages: Sequence[str],
    requirements: Sequence[Path],
    progress: Progress,
    *,
    environment: tuple[Path, str] | None = None,
) -> None:
    """Runs pip in the tree, with the network and the user's index settings.

    Of the host's files, pip can read only the directories of the requirements files and the paths
    in its settings.

    Args:
        environment: a virtual environment with pip to install into instead of the tree, and its
            mount point.
    """
    progress("installing Python packages")
    options = ["--share-net", "--tmpfs", "/tmp"]  # noqa: S108
    for name in ("/etc/resolv.conf", "/etc/hosts"):
        options += ["--ro-bind-try", name, name]

    def mount(path: str | Path) -> str:
        target = _HOST_MOUNT + os.path.abspath(path)
        options.extend(["--ro-bind", str(path), target])
        return target

    def translate(word: str) -> str:
        path = word.removeprefix("file://")
        is_local = path.startswith(("/", "./", "../")) and os.path.exists(path)
        return word.removesuffix(path) + mount(path) if is_local else word

    environ = {
        **{name: value for name, value in os.environ.items() if name.lower() in _PROXY_VARIABLES},
        **{name: " ".join(map(translate, value.split())) for name, value in _settings().items()},
        "PIP_BREAK_SYSTEM_PACKAGES": "1",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        "PIP_ROOT_USER_ACTION": "ignore",
    }
    python = "python3"
    if environment is not None:
        options += ["--bind", str(environment[0]), environment[1]]
        python = f"{environment[1]}/bin/python"
    argv = [python, "-m", "pip", "install", "--no-cache-dir", "--no-input", "--progress-bar=off"]
    directories = [mount(path.absolute().parent) for path in requirements]
    for directory, path in zip(directories, requirements, strict=True):
        argv += ["--requirement", f"{directory}/{path.name}"]
    if directories:
        options += ["--chdir", directories[0]]
    argv += ["--", *map(translate, packages)]
    run_in_tree(
        root,
        argv,
        "install the Python packages",
        read_only=environment is not None,
        options=options,
        environ=environ,
        hint="a package without a wheel may need `--package gcc --package python3-dev`",
    )


def _settings() -> dict[str, str]:
    """Returns the user's settings from pip.conf and the environment, as environment variables."""
    home = Path.home()
    user_config = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    paths = ["/etc/xdg/pip/pip.conf", "/etc/pip.conf", home / ".pip/pip.conf"]
    paths += [user_config / "pip/pip.conf", os.environ.get("PIP_CONFIG_FILE", "")]
    values = {"cert": _HOST_CERTIFICATES} if os.path.exists(_HOST_CERTIFICATES) else {}
    parser = configparser.ConfigParser(interpolation=None)
    if paths[-1] != os.devnull:  # pip's way to disable all configuration files
        with suppress(configparser.Error, UnicodeError):
            parser.read(paths)
    for section in filter(parser.has_section, ("global", "install")):
        values |= {name.replace("_", "-"): value for name, value in parser.items(section)}
    variables = {f"PIP_{name.upper().replace('-', '_')}": name for name in _SETTINGS}
    merged = {key: os.environ.get(key, values.get(name, "")) for key, name in variables.items()}
    return {key: value for key, value in merged.items() if value}
