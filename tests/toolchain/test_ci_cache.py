"""`.ci/cache` restores an input unless the clone has built it."""

import os
import shutil
import subprocess

from support.guests import REPOSITORY


def test_lock_files_do_not_prevent_a_restore(tmp_path):
    clone = tmp_path / "clone"
    shutil.copytree(REPOSITORY / ".ci", clone / ".ci")
    subprocess.run(["git", "init", "--quiet", clone], check=True)
    environ = os.environ | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    image, design, verifier = inputs = [
        clone / ".cache/maxwell-vm/image",
        clone / ".cache/maxwell/fleet/design",
        clone / "build/verifier-module/maxwell_verifier.wasm",
    ]
    for path in inputs:
        path.parent.mkdir(parents=True)
        path.write_text("cached")
    subprocess.run([clone / ".ci/cache", "save"], env=environ, check=True)

    image.unlink()
    image.with_name("lock").touch()
    design.write_text("built")
    verifier.unlink()
    subprocess.run([clone / ".ci/cache", "restore"], env=environ, check=True)
    assert [path.read_text() for path in inputs] == ["cached", "built", "cached"]
