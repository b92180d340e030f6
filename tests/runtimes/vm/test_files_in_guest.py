"""The working directory and `maxwell guest` in a real VM."""

from __future__ import annotations

import hashlib
import json
import random
import shutil
import subprocess
import sys

import pytest

from support.program import CODE, HANG_S, assert_refused, environment, maxwell
from support.vm_files import read_tree, write_tree

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment")]

RUN = ("run", "--vm", "--budget", "100kJ")
KEY = "sk-secret-0123456789abcdef"

SCRIPT = """
import errno, json, mmap, os, subprocess

def write_error(path):
    try:
        open(path, "w").close()
    except OSError as error:
        return errno.errorcode[error.errno]

seen = {
    "names": sorted(os.listdir()),
    "env": open(".env").read(),
    "data": open("/data/in").read(),
    "errors": [write_error(path) for path in (".env", "/data/in", "vendor/new", "/out/result")],
    "status": json.loads(subprocess.check_output(["maxwell", "guest", "status", "--json"])),
}
with open("array", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
    memory[:] = memory[:].upper()
os.rename("old", "new")
os.remove("deleted")
os.symlink("new/file", "link")
os.makedirs(".git/hooks")
write_error(".git/hooks/pre-commit")
print(json.dumps(seen))
"""


@pytest.mark.tier("ci")
def test_files_are_copied_in_and_back_under_the_rules_of_a_sandbox(tmp_path):
    unchanged = {".git": None, ".git/config": "", "venv": None, "venv/pyvenv.cfg": ""}
    unchanged |= {"vendor": None, ".env": f"OPENAI_API_KEY={KEY}\nCOLOUR=blue\n"}
    work = write_tree(tmp_path / "work", unchanged | {"old/file": "x", "array": "a", "deleted": ""})
    write_tree(tmp_path, {"data/in": "input", "out": None})
    dirs = ("--dir", "../data:/data:ro", "--dir", "../out:/out", "--dir", "vendor:ro")
    done = maxwell(*RUN, *dirs, "--", "python3", "-c", SCRIPT, cwd=work)
    assert done.code == 0, done.err
    seen = json.loads(done.out)
    assert seen["names"] == [".env", "array", "deleted", "old", "vendor"]
    assert KEY not in seen["env"]
    assert "COLOUR=blue" in seen["env"]
    assert (seen["data"], seen["errors"]) == ("input", ["EROFS", "EROFS", "EROFS", None])
    assert seen["status"]["remaining_uj"] > 0
    changed = {"new": None, "new/file": "x", "array": "A", "link": "-> new/file"}
    assert read_tree(work) == unchanged | changed
    assert read_tree(tmp_path / "out") == {"result": ""}
    assert "protected): '.git'" in done.err


def test_oversized_directory_is_rejected_before_the_vm_starts(tmp_path):
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(17 << 30)
    assert_refused(maxwell(*RUN, "--", "true", cwd=tmp_path), 125, "MX2107", "16 GiB", "huge")


def test_full_disk_leaves_the_old_files(tmp_path):
    # A small tmpfs in a private mount namespace is the disk.
    script = """
        cd "$1" && shift && echo old | tee result > source
        "$@"; echo "status $?" $(ls -A) $(cat result source small)
    """
    command = "head -c 2000000 /dev/zero > result; echo new > small; rm source"
    sandbox = [shutil.which("bwrap"), "--dev-bind", "/", "/", "--size", "1000000"]
    argv = [sys.executable, "-c", CODE, *RUN, "--", "sh", "-c", command]
    done = subprocess.run(
        [*sandbox, "--tmpfs", tmp_path, "sh", "-c", script, "sh", tmp_path, *argv],
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )
    assert done.stdout == "status 125 result small source old old new\n", done.stderr
    assert "(No space left on device): 'result'" in done.stderr


def test_thousands_of_files_and_a_large_file(tmp_path):
    write_tree(tmp_path, {f"in/{number % 50}/{number}": str(number) for number in range(5_000)})
    before = read_tree(tmp_path / "in")
    content = random.Random(31).randbytes(100 << 20)
    (tmp_path / "large").write_bytes(content)
    done = maxwell(*RUN, "--", "sh", "-c", "mv in out && echo >> large", cwd=tmp_path)
    assert done.code == 0, done.err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["large", "out"]
    assert read_tree(tmp_path / "out") == before
    digest = hashlib.sha256((tmp_path / "large").read_bytes()).digest()
    assert digest == hashlib.sha256(content + b"\n").digest()
