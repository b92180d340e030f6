"""Runs the current build on a private copy of a release's stored data."""

import http.client
import json
import lzma
import os
import shutil
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from support.guests import REPOSITORY
from support.program import CODE, HANG_S, await_true

RELEASED = REPOSITORY / "tests/released"
SET_CLOCK_BACK = """
import time
real_ns = time.time_ns
offset_ns = max(0, real_ns() - {now_s} * 10**9)
time.time_ns = lambda: real_ns() - offset_ns
time.time = lambda: time.time_ns() / 1e9
"""


class Installation:
    """A user's files from one release, with a clean environment."""

    def __init__(self, release, directory, cache):
        self.directory = directory
        shutil.copytree(
            RELEASED / release,
            directory,
            symlinks=True,
            copy_function=shutil.copyfile,
            dirs_exist_ok=True,
        )
        for packed in list(directory.rglob("*.xz")):
            packed.with_suffix("").write_bytes(lzma.decompress(packed.read_bytes()))
            packed.unlink()
        for escaped in list(directory.rglob("*%3A*")):
            escaped.rename(escaped.with_name(escaped.name.replace("%3A", ":")))
        shutil.copy(REPOSITORY / "examples/models/digits_mlp.onnx", directory)
        key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
        (directory / "data").mkdir(exist_ok=True)
        (directory / "data/node.key").write_bytes(
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )
        for path in directory.rglob("*"):  # Git does not store permissions.
            path.chmod(0o700 if path.is_dir() else 0o600)
        self.env = {
            "PATH": "/usr/bin:/bin",
            "LANG": "C.UTF-8",
            "HOME": str(directory),
            "PYTHONPATH": str(REPOSITORY / "python"),
            "XDG_RUNTIME_DIR": str(directory),
            "MAXWELL_CACHE_DIR": str(cache),
            "MAXWELL_CORE_POWER": os.environ["MAXWELL_CORE_POWER"],
            "MAXWELL_DATA_DIR": str(directory / "data"),
            "MAXWELL_NODE": str(directory / "state"),
            "MAXWELL_VM_DIR": str(directory / "vm"),
            "MAXWELL_VM_MONITOR": "emulation",
            "HF_HUB_OFFLINE": "1",
        }
        if (directory / "tariff.toml").exists():
            self.env["MAXWELL_TARIFF"] = str(directory / "tariff.toml")

    def python(self, *arguments, code=0, **env):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=self.env | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=HANG_S,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def run(self, *arguments, **options):
        return self.python("-c", CODE, *arguments, **options)

    def json(self, *arguments, **options):
        return json.loads(self.run(*arguments, "--json", **options))

    def http(self, path, body=None, *, token=None, state="state"):
        """Sends a request to the daemon's Unix socket; returns the status and the body."""
        with closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(HANG_S)
            connection.sock.connect(str(self.directory / state / "node.sock"))
            headers = {"Content-Type": "application/json"}
            if token:
                headers["Authorization"] = f"Bearer {token}"
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
            is_json = response.getheader("Content-Type", "").startswith("application/json")
            return response.status, json.loads(text) if is_json else text

    @contextmanager
    def daemon(self, now_s, *options, state="state", config="node.toml"):
        """Runs `maxwell up` with its wall clock set back to `now_s`."""
        code = SET_CLOCK_BACK.format(now_s=now_s) + CODE
        arguments = ["up", "--state", self.directory / state, "--no-web-ui", *options, config]

        def is_ready():
            with suppress(OSError):
                return self.http("/v1/node", state=state)[0] == 200

        with subprocess.Popen(
            [sys.executable, "-c", code, *arguments],
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
        ) as child:
            try:
                await_true("the daemon responds", is_ready, while_runs=child)
                yield
            finally:
                child.terminate()
                try:
                    child.wait(HANG_S)
                finally:
                    child.kill()
