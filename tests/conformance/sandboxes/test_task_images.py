"""A column chooses each task's image, and a registry's images are pulled on demand."""

import json
import os
import socket
from contextlib import suppress
from pathlib import Path

import pytest

import maxwell
from support.cli.invocation import here
from support.conformance.deployment import AMPLE_SUPPLY, cli, deploy, spawn, terminate
from support.conformance.image_store import empty_store
from support.conformance.tenant import ALLOW, HTTPS, Tenant
from support.program import await_true
from support.runtimes.vm.images.real_registry import registry, skopeo_copy
from support.runtimes.vm.images.samples import docker_archive, shell_layer

__all__ = ["here", "registry"]
COMMAND = ["/bin/sh", "-c", "read name < /name; echo $name"]
JUDGE = 'read answer; read name < /name; [ "$answer $name" = "{id} {id}" ]'


@pytest.fixture(scope="module")
def environ(vm_environment, tmp_path_factory):
    return empty_store(vm_environment, tmp_path_factory.mktemp("vm"))


@pytest.fixture(scope="module")
def daemon(tmp_path_factory, environ):
    flags = (*AMPLE_SUPPLY, *HTTPS, ALLOW)
    with deploy("node", tmp_path_factory.mktemp("node"), flags, environ=environ) as nodes:
        yield nodes.home


@pytest.fixture
def work(tmp_path_factory):
    return tmp_path_factory.mktemp("work")


def publish(registry, name, padding_bytes=0):
    own = [
        ("bin/sh", 0o777, "/opt/bin/shell"),
        ("name", 0o644, f"{name}\n".encode()),
        ("padding", 0o644, os.urandom(padding_bytes)),
    ]
    archive = docker_archive(Path(f"{name}.tar"), [shell_layer(), own], User="")
    reference = f"{registry}/x-{name}:1"
    skopeo_copy("--dest-tls-verify=false", f"docker-archive:{archive}", f"docker://{reference}")
    return reference


def verdicts(batch):
    return [[attempt.verdict for attempt in task.result.history] for task in batch.tasks()]


@pytest.mark.tier("ci")
def test_failed_pull_interrupts_only_its_task(daemon, registry, work):
    tasks = [{"id": name} for name in "abcd"]
    terms = {"image": f"{registry}/x-{{id}}:1", "tasks": tasks, "cwd": work, "parallel": 1}
    with Tenant.issue(daemon).connect() as node, pytest.raises(maxwell.MaxwellError) as raised:
        node.submit(COMMAND, **terms)
    assert raised.value.code == "MX2102"
    with maxwell.connect_sync(daemon.state) as node:
        batch = node.submit(COMMAND, escalate="model=small,large", **terms)
        batch.wait()
        assert verdicts(batch) == [["interrupted"]] * 4
        (warning,) = (text for text in batch.info().warnings if f"{registry}/x-b:1" in text)
        assert warning.startswith(f"{batch.name}-2 ")
        assert "skopeo failed" in warning
        assert "`maxwell image import --insecure`" in warning
        with pytest.raises(maxwell.MaxwellError, match="invalid image name"):
            batch.resume(tasks=[*tasks, {"id": "Upper"}])


def test_stalled_pulls_are_limited_and_can_be_killed(daemon, work):
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        maxwell.connect_sync(daemon.state) as node,
    ):
        image = f"127.0.0.1:{silent.getsockname()[1]}/{{task}}"
        batch = node.submit(COMMAND, image=image, tasks=[*"abcde"], cwd=work, deadline="1ms")
        with silent.accept()[0]:
            assert "waiting for the image" in daemon.request("why", f"{batch.name}-3")
            batch.kill()
            batch.wait()
        assert [*map(len, verdicts(batch))][3:] == [0, 0]


def test_resume_repeats_a_pull_and_a_tenant_uses_the_image(daemon, registry, work):
    tasks = [{"id": "late"}]
    terms = {"image": f"{registry}/x-{{id}}:1", "tasks": tasks}
    with maxwell.connect_sync(daemon.state) as node:
        batch = node.submit(COMMAND, judge=JUDGE, cwd=work / "{id}", **terms)
        batch.wait()
        publish(registry, "late")
        batch.resume()
        batch.wait()
        assert verdicts(batch) == [["interrupted", "solved"]]
        batch.resume(judge=f"{JUDGE} && false")
        batch.wait()
        assert verdicts(batch) == [["interrupted", "unsolved"]]
    with Tenant.issue(daemon).connect() as node:
        assert node.submit(COMMAND, cwd=work, **terms).wait().batch.succeeded == 1


def test_standalone_command_pulls_its_image(environ, registry, work):
    image = publish(registry, "plain")
    done = cli("run", "--image", image, "--", *COMMAND, cwd=work, environ=environ)
    assert (done.code, done.out) == (0, b"plain\n"), done.err


@pytest.mark.timeout(1_000)
def test_twelve_images_pass_through_a_cache_for_four(vm_environment, registry, work, tmp_path):
    store, limit_bytes = tmp_path / "store", 26 << 20
    rows = [{"id": f"t{n}", "image": publish(registry, f"t{n}", 4 << 20)} for n in range(12)]
    (work / "tasks.json").write_text(json.dumps(rows))
    flags = ("--tasks=tasks.json", "--image={image}", "--workdir=runs/{id}")
    flags += (f"--image-cache-max={limit_bytes >> 20}MiB", "--memory-max=64MiB")
    command = ("/bin/sh", "-c", "read name < /name; [ $name = $MAXWELL_TASK_ID ]")
    run = spawn("run", *flags, "--", *command, cwd=work, environ=empty_store(vm_environment, store))
    samples = []

    def has_ended():
        with suppress(FileNotFoundError):
            samples.append([path.stat().st_size for path in list(store.glob("images/*.erofs"))])
        return run.poll() is not None

    try:
        await_true("the run has ended", has_ended, within_s=900)
    finally:
        terminate(run)
    assert run.returncode == 0
    assert max(map(len, samples)) == 4
    assert max(map(sum, samples)) <= limit_bytes
