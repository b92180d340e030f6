"""An agent installs packages and uses git and ssh in an image built from the test's mirror."""

import functools
import io
import os
import shutil
import socketserver
import subprocess
import sys
import threading
import zipfile
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler

import pytest
from e2b import Sandbox

from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.sandbox_clients import E2B, operator_of
from support.package_index import PROXIED_HOST, WHEEL, wheel
from support.runtimes.vm.images.prepare_mirror import MIRROR

PASSWORD = "mirror-password-1234"


@contextmanager
def serving(handler):
    with socketserver.ThreadingTCPServer((PROXIED_HOST, 0), handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{PROXIED_HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A directory with Debian packages, a Python index, a repository and an ssh server."""
    site = tmp_path_factory.mktemp("site")
    script = f"""
        ln -s {MIRROR} debian; mkdir -p simple/greeting
        for package in openssh-server libwrap0; do dpkg-deb -x debian/${{package}}_* sshd; done
        echo git:x:1000:1000::{site}:/bin/sh >passwd
        openssl genrsa -out host_key 2048
        git init work; echo old >work/file; git -C work add file
        git -C work -c user.name=a -c user.email=a@a commit -m first
        git clone --bare work repo.git; git -C repo.git update-server-info
    """
    subprocess.run(["sh", "-ec", script], cwd=site, check=True)
    with zipfile.ZipFile(buffer := io.BytesIO(wheel()), "a") as archive:
        scripts = "[console_scripts]\ngreet = greeting:__name__.isdigit\n"
        archive.writestr("greeting-1.0.dist-info/entry_points.txt", scripts)
    (site / "simple/greeting" / WHEEL).write_bytes(buffer.getvalue())
    return site


@pytest.fixture(scope="module")
def web(site):
    with serving(functools.partial(SimpleHTTPRequestHandler, directory=site)) as address:
        yield address


@pytest.fixture(scope="module")
def ssh(site):
    argv = ["bwrap", "--unshare-user", "--uid", "1000", "--ro-bind", "/", "/", "--dev", "/dev"]
    argv += ["--bind", site, site, "--ro-bind", site / "passwd", "/etc/passwd"]
    argv += ["--setenv", "LD_LIBRARY_PATH", site / "sshd/usr/lib/x86_64-linux-gnu"]
    argv += [site / "sshd/usr/sbin/sshd", "-ie", "-f/dev/null", "-h", site / "host_key"]
    argv += ["-oStrictModes=no", "-oAuthorizedKeysFile=authorized", "-oPasswordAuthentication=no"]
    with serving(lambda peer, *_: subprocess.call(argv, stdin=peer, stdout=peer)) as address:
        yield address


@pytest.fixture(scope="module")
def store(vm_environment, tmp_path_factory, web):
    store = tmp_path_factory.mktemp("vm")
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    (store / "a.list").write_text(f"deb [trusted=yes] http://me:{PASSWORD}@{web}/debian ./\n")
    environ = {"MAXWELL_VM_DIR": str(store), "MAXWELL_VM_APT_SOURCES": str(store / "a.list")}
    argv = [sys.executable, "-m", "maxwell", "image", "build"]
    subprocess.run(argv, env=os.environ | environ, check=True)
    image = (store / "names/default:latest").readlink()
    (store / "names/code-interpreter-v1:latest").symlink_to(image)
    yield store
    shutil.rmtree(store)


@pytest.fixture(scope="module")
def run(tmp_path_factory, store, web, ssh):
    flags = (*AMPLE_SUPPLY, *E2B, "--tenant-host", web, "--tenant-host", ssh)
    environ, envs = {"MAXWELL_VM_DIR": str(store)}, {"PIP_INDEX_URL": f"http://{web}/simple"}
    with deploy("node", tmp_path_factory.mktemp("e2b"), flags, environ=environ) as nodes:
        options = operator_of(nodes.home) | {"request_timeout": 600}
        with Sandbox.create(timeout=3_600, envs=envs, **options) as box:
            yield lambda script: box.commands.run(f"set -e\n{script}", timeout=0).stdout


def test_image_lacks_the_mirrors_password(store):
    assert subprocess.call(["grep", "-qaF", PASSWORD, store / "names/default:latest"]) == 1


def test_git_patch_and_ssh(run, site, web, ssh):
    (site / "authorized").write_text(
        run("ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519 >&2; cat ~/.ssh/*.pub")
    )
    assert run(f"ssh -o StrictHostKeyChecking=accept-new ssh://git@{ssh} pwd") == f"{site}\n"
    run(f"""
        git clone http://{web}/repo.git; cd repo
        echo new | diff -u file - | patch file
        git commit -am second; git push ssh://git@{ssh}/~/repo.git HEAD
    """)
    assert subprocess.check_output(["git", "show", "HEAD:file"], cwd=site / "repo.git") == b"new\n"


def test_apt(run):
    assert run("sudo apt-get update && sudo apt-get install jq && jq -n 6*7").endswith("\n42\n")


def test_pip_scripts(run):
    for prefix in ("", "sudo"):
        assert run(f"{prefix} pip install -q greeting && {prefix} greet") == "hello\n"
