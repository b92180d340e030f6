"""Tasks that bring their own images stay within `--image-cache-max`."""

import random
import shutil
import sys
from contextlib import suppress

import pytest

from support.cli.invocation import here
from support.program import HANG_S, await_true, maxwell, started
from support.runtimes.vm.images.real_registry import registry, skopeo_copy
from support.runtimes.vm.images.samples import docker_archive

__all__ = ["here", "registry"]
pytestmark = pytest.mark.timeout(4 * HANG_S)
IMAGE_BYTES = 2 << 20
LIMIT_BYTES = IMAGE_BYTES * 9 // 2
RUN = ("run", "--sandboxes", "--image-cache-max", f"{LIMIT_BYTES}B")
TASK = f"""
import sys
from e2b import Sandbox, Template
name, *registry = sys.argv[1:]
assert not Template.exists(name)
if registry:
    Template.build(Template().from_image(registry[0] + "/" + name).set_envs(dict(A="1")), name)
with Sandbox.create(name, request_timeout={HANG_S}) as sandbox:
    assert sandbox.files.read("/name", user="root") == name
"""


def push(registry, directory, name, content):
    data = random.Random(content).randbytes(IMAGE_BYTES)
    files = [("name", 0o644, content.encode()), ("data", 0o644, data)]
    source = f"docker-archive:{docker_archive(directory / 'image.tar', [files], User='')}"
    skopeo_copy("--dest-tls-verify=false", source, f"docker://{registry}/{name}")


def disk_bytes(store):
    total = 0
    for pattern in ("images/*.erofs", "layers/*/*", "templates/*/*", "origins/*"):
        for path in store.glob(pattern):
            with suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
    return total


def test_twelve_tasks_finish_under_a_limit_that_holds_four(
    vm_environment, registry, here, tmp_path_factory
):
    store, names = tmp_path_factory.mktemp("vm"), [f"task-{n}" for n in range(12)]
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    env = {"MAXWELL_VM_DIR": str(store), "XDG_STATE_HOME": str(tmp_path_factory.mktemp("s"))}
    for name in names:
        push(registry, here, name, name)
    (here / "tasks.csv").write_text("\n".join(["id", *names]))
    (here / "task.py").write_text(TASK)
    task, sizes = ("--", sys.executable, str(here / "task.py")), []
    batch = (*RUN, "--tasks", "tasks.csv", "--parallel", "6", *task, "{id}", registry)
    with started(*batch, cwd=here, env=env) as run:

        def has_ended():
            sizes.append(disk_bytes(store))
            return run.poll() is not None

        await_true("the batch has ended", has_ended, within_s=3 * HANG_S)
    (here / "sizes").write_text(f"peak {max(sizes)}, at the end {disk_bytes(store)}")
    assert run.returncode == 0, (here / "stderr").read_text()
    assert max(sizes) <= LIMIT_BYTES + IMAGE_BYTES
    assert disk_bytes(store) <= LIMIT_BYTES

    # An evicted template comes back without its client's help, although its base's tag has moved.
    evicted = [name for name in names if list(store.glob(f"evicted/*+{name}:latest"))]
    assert len(evicted) >= 8
    push(registry, here, evicted[0], "moved")
    done = maxwell(*RUN, *task, evicted[0], cwd=here, env=env)
    assert done.code == 0, done.err
