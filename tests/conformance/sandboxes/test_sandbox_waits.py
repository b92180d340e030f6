"""No client of a sandbox waits in vain, and no sandbox runs for a client that has left."""

import json
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import httpx
import pytest
from e2b import PtySize, Sandbox, SandboxQuery, Template
from e2b_code_interpreter import Sandbox as Interpreter

from maxwell.runtimes.vm.images.store import find_image
from maxwell.runtimes.vm.storage import vm_directory
from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.sandbox_clients import E2B, PATIENT, operator_of, refused
from support.program import HANG_S, await_true

pytestmark = pytest.mark.usefixtures("vm_environment")
PAUSED = "was paused at its timeout"
SILENT_SERVER = """
import socket, time
server = socket.create_server(("127.0.0.1", 8000))
open("/tmp/listening", "w")
connection = server.accept()
open("/tmp/accepted", "w")
time.sleep(9999)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("waits"), (*AMPLE_SUPPLY, *E2B)) as nodes:
        yield nodes.home


def test_waiting_command_resumes_its_sandbox(node):
    lifecycle = {"on_timeout": "pause", "auto_resume": True}
    with Sandbox.create(timeout=3_600, lifecycle=lifecycle, **operator_of(node)) as box:
        endless = box.commands.run("sleep 9999", background=True, timeout=0)
        command = box.commands.run("head -n1", background=True, stdin=True, **PATIENT)
        box.set_timeout(0)
        with refused(PAUSED):
            endless.wait()
        await_true("it has resumed", box.is_running)
        box.commands.send_stdin(command.pid, "finished\n")
        assert command.wait().stdout == "finished\n"
        box.set_timeout(0)
        await_true("it is paused", lambda: not box.is_running())
        assert box.commands.run("echo hi", **PATIENT).stdout == "hi\n"


def test_timeout_fails_every_waiting_call_and_keeps_the_commands(node):
    options = operator_of(node)
    box = Interpreter.create(timeout=3_600, lifecycle={"on_timeout": "pause"}, **options)
    with ThreadPoolExecutor(3) as pool, httpx.Client(trust_env=False, **PATIENT) as http, box:
        command = box.commands.run("sleep 9999", background=True, **PATIENT)
        terminal = box.pty.create(PtySize(24, 80), **PATIENT)
        code = pool.submit(box.run_code, SILENT_SERVER, **PATIENT)
        await_true("the code runs", lambda: box.files.exists("/tmp/listening"))
        visit = pool.submit(http.get, options["api_url"], headers={"host": box.get_host(8000)})
        await_true("the request has arrived", lambda: box.files.exists("/tmp/accepted"))
        box.commands.run("truncate -s 900M large", **PATIENT)

        def parts():
            yield bytes(16 << 20)
            box.set_timeout(0)
            await_true("it is paused", lambda: not box.is_running())
            code.result()
            yield bytes(1 << 20)

        with http.stream("GET", box.download_url("large")) as download:
            headers = {"content-type": "application/octet-stream"}
            assert PAUSED in http.post(box.upload_url("new"), content=parts(), headers=headers).text
            with pytest.raises(httpx.RemoteProtocolError):
                download.read()
        for handle in (command, terminal):
            with refused(PAUSED):
                handle.wait()
        assert PAUSED in code.result().error.value
        assert PAUSED in visit.result().text
        assert "Its timeout has paused it" in node.request("why", box.sandbox_id)
        assert command.pid in [one.pid for one in box.connect(3_600).commands.list()]


def test_built_template_needs_no_boot_and_an_abandoned_creation_is_killed(node):
    options, name = operator_of(node), f"fresh-{uuid.uuid4().hex}"
    template = Template().from_template("base").set_ready_cmd('test -z "$STUCK"')
    url, headers = options["api_url"], {"x-api-key": options["api_key"], "idempotency-key": name}

    def listed():
        return Sandbox.list(SandboxQuery(metadata={"test": name}), **options).next_items()

    Template.build(template, name, **options)
    with httpx.Client(base_url=url, headers=headers, timeout=HANG_S, trust_env=False) as http:
        try:
            booted = {path.name for path in (vm_directory() / "templates").iterdir()}
            body = {"templateID": name, "metadata": {"test": name}}
            text = json.dumps(body | {"envVars": {"STUCK": "1"}})
            fields = headers | {"host": "localhost", "content-length": len(text)}
            head = "".join(f"{key}: {value}\r\n" for key, value in fields.items())
            with socket.create_connection(("127.0.0.1", urlsplit(url).port)) as client:
                client.sendall(f"POST /sandboxes HTTP/1.1\r\n{head}\r\n{text}".encode())
                await_true("it is starting", listed)
            await_true("it is gone", lambda: not listed())
            retried = http.post("/sandboxes", json=body).raise_for_status().json()["sandboxID"]
            (job,) = json.loads(node.request("ps", "--json", retried))
            base = find_image(job["image"]).base.removeprefix("sha256:")
            used = {path.name for path in vm_directory().glob(f"templates/{base}-*")}
            assert used
            assert used <= booted
            assert Sandbox.kill(retried, **options)
        finally:
            http.delete(f"/templates/{name}")
