"""Builds the commands that install optional dependencies into the current environment.

`pip install "maxwell-hypervisor[proofs]"` is unreliable: it looks up Maxwell in a package index
even if it was installed from a file or repository, and `pip` may belong to another environment.
"""

from __future__ import annotations

import importlib.util
import re
import shlex
import sys
from typing import Final

DISTRIBUTION: Final = "maxwell-hypervisor"
_REQUIREMENT: Final = re.compile(r"([^;]+?)\s*;\s*extra == ['\"]([a-z]+)['\"]")


def install_command(*requirements: str) -> str:
    """Returns a command that installs packages, using uv if the environment has no pip."""
    words = shlex.join(requirements)
    python = shlex.quote(sys.executable)
    if importlib.util.find_spec("pip") is not None:
        return f"{python} -m pip install {words}"
    return f"uv pip install --python {python} {words}"


def extra_command(extra: str) -> str:
    """Returns a command that installs the dependencies of an extra, such as `proofs`."""
    from importlib.metadata import PackageNotFoundError, requires

    try:
        listed = requires(DISTRIBUTION) or []
    except PackageNotFoundError:  # running from a source checkout
        listed = []
    found = [match for line in listed if (match := _REQUIREMENT.fullmatch(line))]
    wanted = [match[1] for match in found if match[2] == extra]
    return install_command(*(wanted or [f"{DISTRIBUTION}[{extra}]"]))
