"""A job with a carried directory, which a test packs, changes and writes back."""

import os
import subprocess
from contextlib import contextmanager

from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.node.storage.uploads import UploadStore

NOBODY = 65_534


def sh(directory, script):
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


class Job:
    def __init__(self, root, state=None, home=None):
        self.home, self.state = home or root / "home", state or root / "state"
        self.outside = root / "outside"
        for path in (self.home, self.state, self.outside):
            path.mkdir(exist_ok=True)
        self.uploads = UploadStore(self.state / "uploads")
        self.directories = JobDirectories(self.state / "jobs", self.uploads)

    def start(self, setup=":"):
        sh(self.home, setup)
        self.sent = self.directories.pack(self.home).digest
        self.work = self.directories.unpack(self.sent, "j.1")

    def finish(self, script=None):
        if script:
            sh(self.work, script)
        digest, warnings, self.error = self.directories.save("j.1", self.sent)
        self.directories.remove("j.1")
        assert not os.path.lexists(self.work)
        if digest:
            delivery = self.directories.write_back(digest, self.sent, self.home, "j")
            warnings += delivery.warnings
            self.error += delivery.error
        assert not list(self.outside.iterdir())
        return "\n".join(warnings)


@contextmanager
def unprivileged(root):
    """Drops root's permission override, which would hide permission errors."""
    if os.geteuid():
        yield
        return
    sh(root, f"chown -R {NOBODY} .")
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)
