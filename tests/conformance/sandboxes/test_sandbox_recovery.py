"""Only its owner or its timeout deletes a sandbox's files."""

import os
import re
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
from e2b import Sandbox, SandboxException, Template
from e2b_code_interpreter import Sandbox as Interpreter

import maxwell
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, CORE_POWER_MW, Daemon, deploy, output_of
from support.conformance.sandbox_clients import (
    E2B,
    PATIENT,
    operator_of,
    options_from,
    refused,
    tenant_of,
)
from support.package_index import package_index
from support.program import await_true

pytestmark = pytest.mark.usefixtures("vm_environment")
HOUR_S = 3_600


def job_of(node, box):
    with maxwell.connect_sync(node.state) as client:
        return client.process(box.sandbox_id).info()


def connect(node, box):
    key = {"api_key": box.connection_config.api_key}
    return Sandbox.connect(box.sandbox_id, timeout=HOUR_S, **operator_of(node) | key)


def run(box, script, **options):
    return box.commands.run(script, **PATIENT, **options).stdout


def restarts_of(box):
    return int(box.get_info().metadata.get("maxwell.restarts", 0))


def losses_of(node, box):
    return [text for text in job_of(node, box).warnings if "lost its processes" in text]


def test_crashes_of_the_node_lose_no_synced_file(tmp_path):
    with deploy("node", tmp_path, (*E2B, *AMPLE_SUPPLY)) as nodes, ThreadPoolExecutor() as pool:
        node = nodes.home
        box = Sandbox.create(timeout=HOUR_S, envs={"A": "b"}, **operator_of(node))
        token = box.traffic_access_token
        run(box, "echo one > work; sync")
        box.commands.run("while :; do date >> busy; done", background=True, timeout=0)
        url = urlsplit(box.upload_url("work"))
        with socket.create_connection((url.hostname, url.port)) as upload:
            upload.sendall(
                f"POST {url.path}?{url.query} HTTP/1.1\r\nHost: x\r\nContent-Length: 99000000\r\n"
                "Content-Type: application/octet-stream\r\n\r\n".encode()
                + bytes(16 << 20)
            )
            node.restart(signal.SIGKILL)
        node.restart(signal.SIGKILL)
        box = connect(node, box)
        assert run(box, "cat work; echo $A; echo two >> work; sync") == "one\nb\n"
        assert (box.traffic_access_token, box.commands.list()) == (token, [])
        assert restarts_of(box) > 0

        pool.submit(box.pause)
        await_true("the pause has begun", lambda: any(node.state.glob("checkpoints/*")))
        node.restart(signal.SIGKILL)
        box = connect(node, box)
        assert run(box, "cat work; echo three >> work") == "one\ntwo\n"

        box.pause()
        node.restart(signal.SIGTERM)
        pool.submit(connect, node, box)
        await_true("it is resuming", lambda: not job_of(node, box).paused_by_user)
        node.restart(signal.SIGKILL)
        box = connect(node, box)
        assert box.files.read("work") == "one\ntwo\nthree\n"
        box.kill()
    assert box.sandbox_id not in output_of("recover", "--json")


def test_failed_vm_restarts_with_its_start_command(tmp_path):
    with deploy("node", tmp_path, (*E2B, *AMPLE_SUPPLY)) as nodes:
        node, name = nodes.home, f"restarts-{os.getpid()}"
        template = Template().from_template("base")
        template = template.set_start_cmd("echo up >> /dev/shm/log", "test -s /dev/shm/log")
        Template.build(template, name, cpu_count=1, memory_mb=512, **operator_of(node))
        try:
            box = Sandbox.create(name, timeout=HOUR_S, **operator_of(node))
            run(box, "echo one > work; sync")
            with pytest.raises(SandboxException):
                run(box, "echo c > /proc/sysrq-trigger", user="root")
            assert run(box, "cat work /dev/shm/log") == "one\nup\n"
            assert "sysrq" in node.request("why", box.sandbox_id)
            box.pause()
            node.stop()
            next(node.state.glob("checkpoints/*/session")).write_text("damaged")
            node.start()
            node.await_ready()
            box = connect(node, box)
            assert (run(box, "cat work /dev/shm/log"), restarts_of(box)) == ("one\nup\n", 2)
            latest, of_previous_boot = losses_of(node, box)
            assert "could not restore" in latest
            assert "sysrq" in of_previous_boot
            with pytest.raises(SandboxException):
                run(box, "echo c > /proc/sysrq-trigger", user="root")
            await_true("it has failed again", lambda: job_of(node, box).restarts == 3)
            assert {"sysrq" in text for text in losses_of(node, box)} == {True}
            box.kill()
        finally:
            output_of("image", "rm", "--force", name)


def test_changed_options_quotas_and_revocation_keep_files(tmp_path):
    @contextmanager
    def started(*options):
        node = Daemon(tmp_path / "state", *AMPLE_SUPPLY, "--tenant-memory-max", "512MiB", *options)
        node.start()
        try:
            node.await_ready()
            yield node
        finally:
            node.stop()

    with package_index() as host:
        fetch = f"curl -s -o /dev/null http://{host}/ && echo open; true"
        with started(*E2B, "--tenant-host", host) as node:
            token, tenant = tenant_of(node)
            box = Sandbox.create(timeout=HOUR_S, **tenant)
            box.files.write("work", "still here")
            box.pause()
            with Sandbox.create(**tenant), refused("pause or kill another sandbox"):
                box.connect()
            own = Sandbox.create(timeout=HOUR_S, **operator_of(node))
            assert run(own, fetch) == "open\n"
            own.pause()
        with started():
            pass
        with started("--e2b", "0") as node:
            if "emulation" in job_of(node, box).vm_backend:
                with refused("--allow-emulated-tenants", Exception):
                    connect(node, box)
            with connect(node, own) as own:
                assert run(own, fetch) == ""
    with started(*E2B) as node:
        box = connect(node, box)
        assert (box.files.read("work"), restarts_of(box)) == ("still here", 0)
        run(box, "rm /etc/issue; mv /etc/apt /etc/moved", user="root")
        node.request("grant", "revoke", token)
        await_true("it has ended", lambda: job_of(node, box).outcome)
        with refused("kept for 7 days"):
            box.files.read("work")
        disk = re.search(r"maxwell recover (\S+)", job_of(node, box).reason)[1]
    output_of("recover", disk, "--to", tmp_path / "files")
    assert (tmp_path / "files/home/user/work").read_text() == "still here"


def test_timeout_whose_pause_fails_keeps_files_and_run_code_restarts(tmp_path):
    with deploy("node", tmp_path, (*E2B, *AMPLE_SUPPLY)) as nodes:
        node, lifecycle = nodes.home, {"on_timeout": "pause", "auto_resume": True}
        with Interpreter.create(timeout=HOUR_S, lifecycle=lifecycle, **operator_of(node)) as box:
            box.run_code("x = open('work', 'w').write('one')", **PATIENT)
            (node.state / "checkpoints").write_text("not a directory")
            box.set_timeout(0)
            await_true("it has lost its memory", lambda: restarts_of(box))
            code = "print(open('work').read(), 'x' in dir())"
            assert "".join(box.run_code(code, **PATIENT).logs.stdout) == "one False\n"


def test_sandbox_without_funds_continues_once_it_has_more(tmp_path):
    with deploy("node", tmp_path, (*E2B, *AMPLE_SUPPLY)) as nodes:
        node = nodes.home
        with maxwell.connect_sync(node.state) as client:
            token = client.make_grant(NewGrant(energy=f"{15 * CORE_POWER_MW} mJ")).token
        box = Sandbox.create(timeout=HOUR_S, **options_from(node.request("grant", "e2b", token)))
        with refused("maxwell grant limit.*kept until"):
            run(box, "echo one > work; sync; while :; do :; done")
        node.restart(signal.SIGKILL)
        with refused("maxwell grant limit.*kept until"):
            connect(node, box)
        node.request("grant", "limit", token, "--energy", "1kJ")
        with connect(node, box) as box:
            assert box.files.read("work") == "one\n"
