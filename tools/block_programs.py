"""Keeps the default tests from using programs that this machine merely happens to have.

Usage: `python tools/block_programs.py DIRECTORY PROGRAM...`

Fills DIRECTORY, which belongs at the start of `PATH`, with a stand-in that fails for every
installed program except the named ones, the build's prerequisites and Debian's essential programs.
Without dpkg, which lists those, nothing is blocked.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

PREREQUISITES = re.compile(r"python[\d.]*|cargo|rustc|make|cc|as|ld|awk|apt-.*|which")
ADMINISTRATOR_DIRECTORIES = ("/usr/sbin", "/sbin")
"""Maxwell also searches these, after `PATH`."""

STAND_IN = """\
#!/bin/sh
echo "error: make test does not install ${0##*/}" >&2
echo "hint: add it to TEST_PROGRAMS in the Makefile, or mark the test as slow" >&2
exit 127
"""


def essential_programs() -> set[str]:
    """Returns the programs that every Debian system has."""
    query = ["dpkg-query", "--show", "--showformat=${Essential} ${binary:Package}\n"]
    packages = re.findall(r"^yes (.+)", subprocess.check_output(query, text=True), re.MULTILINE)
    files = subprocess.check_output(["dpkg-query", "--listfiles", *packages], text=True)
    return set(re.findall(r"/s?bin/(.+)", files))


def block(directory: Path, declared: list[str]) -> None:
    """Replaces `directory` with one that has a stand-in for each undeclared program."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    if shutil.which("dpkg-query") is None:
        return
    searched = map(Path, (*os.get_exec_path(), *ADMINISTRATOR_DIRECTORIES))
    installed = {path.name for each in searched for path in each.glob("[!.]*")}
    own = {path.name for path in Path(sys.executable).parent.iterdir()}
    stand_in = directory / ".stand-in"
    stand_in.write_text(STAND_IN)
    stand_in.chmod(0o755)
    for name in installed - essential_programs() - own - set(declared):
        if not PREREQUISITES.fullmatch(name):
            (directory / name).hardlink_to(stand_in)


if __name__ == "__main__":
    block(Path(sys.argv[1]), sys.argv[2:])
