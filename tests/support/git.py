"""Runs real git without the user's configuration."""

import os
import subprocess

ENVIRON = {
    "GIT_CONFIG_GLOBAL": "/dev/null",
    "GIT_CONFIG_SYSTEM": "/dev/null",
    "XDG_CONFIG_HOME": "/nonexistent",
    **{f"GIT_{who}_{key}": "a" for who in ("AUTHOR", "COMMITTER") for key in ("NAME", "EMAIL")},
}
COMMIT = "echo 1 >> f; git add f; git commit -qm first"


def shell(directory, script: str) -> str:
    environ = {"PATH": os.environ["PATH"], **ENVIRON}
    done = subprocess.run(
        ["sh", "-ec", script], cwd=directory, env=environ, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return os.fsdecode(done.stdout)
