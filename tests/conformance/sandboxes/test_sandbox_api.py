"""E2B's unmodified SDK creates and uses sandboxes on a node, and through any node of a cluster."""

import asyncio
import base64
import signal
import socket
import stat
from urllib.parse import urlsplit

import httpx
import pytest
from e2b import (
    AsyncSandbox,
    AuthenticationException,
    CommandExitException,
    FileNotFoundException,
    FileType,
    InvalidArgumentException,
    PtySize,
    Sandbox,
    SandboxNotFoundException,
    SandboxQuery,
    SandboxState,
    TimeoutException,
)
from e2b_code_interpreter import Sandbox as Interpreter

import maxwell
from support.conformance.deployment import AMPLE_SUPPLY, deploy, output_of
from support.conformance.sandbox_calls import CALL_MODEL
from support.conformance.sandbox_clients import E2B, PATIENT, operator_of, refused, tenant_of
from support.package_index import package_index
from support.program import HANG_S, await_true
from support.provider import KEYS, serving

pytestmark = pytest.mark.usefixtures("vm_environment")


def job_of(node, sandbox):
    with maxwell.connect_sync(node.state) as client:
        return client.process(sandbox.sandbox_id).info()


def visit(sandbox, options, port, path="/", **headers):
    """Requests a sandbox's port by its host name, which the test's resolver may not know."""
    headers = {"host": sandbox.get_host(port), **headers}
    return httpx.get(options["api_url"] + path, headers=headers, timeout=HANG_S, trust_env=False)


@pytest.fixture(scope="module")
def allowed_host():
    with package_index() as host:
        yield host


@pytest.fixture(scope="module")
def node(tmp_path_factory, allowed_host):
    """A node with the default power cap, a provider's key and a secret."""
    with serving() as provider:
        environ = provider.environ("openai") | {"OPERATOR_SECRET": "hunter2"}
        options = (*E2B, "--tenant-host", allowed_host)
        with deploy("node", tmp_path_factory.mktemp("e2b"), options, environ=environ) as nodes:
            yield nodes.home


@pytest.fixture(scope="module")
def options(node):
    return operator_of(node)


@pytest.fixture(scope="module")
def box(options):
    environment = {"GREETING": "hello", "LD_PRELOAD": "", "OPENAI_BASE_URL": "http://elsewhere"}
    with Sandbox.create(timeout=3_600, envs=environment, metadata={"a b": "c&d"}, **options) as box:
        yield box


def test_sandbox_is_a_job_without_the_hosts_files_or_variables(node, options, box):
    assert stat.S_IMODE((node.state / "e2b.env").stat().st_mode) == 0o600
    script = "id -un; pwd; sudo id -u; echo $GREETING $OPENAI_BASE_URL; sudo cat /proc/*/environ"
    output = box.commands.run(f"{script}; ls {node.state} || true", **PATIENT)
    assert output.stdout.startswith("user\n/home/user\n0\nhello http://elsewhere\n")
    assert not any(word in output.stdout for word in ("hunter2", "OPENAI_API_KEY", "node.sock"))
    job = job_of(node, box)
    assert (job.account, job.image, job.paid_credits > 0) == ("default", "default", True)
    (listed,) = Sandbox.list(SandboxQuery(metadata={"a b": "c&d"}), **options).next_items()
    assert (listed.sandbox_id, listed.state) == (box.sandbox_id, SandboxState.RUNNING)
    assert box.get_metrics()[0].mem_total == 512 << 20


def test_listings_show_metadata_and_no_token(node, box):
    for arguments in (["ps"], ["ps", box.sandbox_id], ["why", box.sandbox_id]):
        text = node.request(*arguments, "--json")
        assert "sandbox a b=c&d" in text
        assert box._envd_access_token not in text


@pytest.mark.tier("ci")
def test_commands(box):
    with pytest.raises(CommandExitException) as failure:
        box.commands.run("whoami; echo $A >&2; exit 3", user="root", envs={"A": "é"}, **PATIENT)
    result = failure.value
    assert (result.exit_code, result.stdout, result.stderr) == (3, "root\n", "é\n")
    first = box.commands.run("wc -c", background=True, stdin=True, timeout=0)
    first.disconnect()
    assert [command.pid for command in box.commands.list()] == [first.pid]
    again = box.commands.connect(first.pid, **PATIENT)
    box.commands.send_stdin(first.pid, "x" * 3_000_000)
    box.commands.close_stdin(first.pid)
    assert again.wait().stdout == "3000000\n"
    assert not box.commands.kill(first.pid)
    with refused("nowhere", InvalidArgumentException):
        box.commands.run("true", cwd="nowhere")
    with refused("unknown user .*stranger", AuthenticationException):
        box.commands.run("true", user="stranger")


def test_command_is_killed_at_its_timeout(box):
    with pytest.raises(TimeoutException):
        box.commands.run("sleep 1000", timeout=5)
    await_true("the command has ended", lambda: not box.commands.list())


def test_terminal(box):
    terminal, output = box.pty.create(PtySize(rows=10, cols=20), **PATIENT), []
    box.pty.resize(terminal.pid, PtySize(rows=30, cols=90))
    box.pty.send_stdin(terminal.pid, b"stty size; exit\n")
    terminal.wait(on_pty=output.append)
    assert b"30 90\r\n" in b"".join(output)


def test_sandbox_survives_a_command_that_runs_out_of_memory(options):
    with Sandbox.create(timeout=3_600, memory_mb=64, **options) as small:
        with pytest.raises(CommandExitException, match="memory") as failure:
            small.commands.run("tail /dev/zero", **PATIENT)
        assert failure.value.exit_code == 137
        assert small.commands.run("echo kept", **PATIENT).stdout == "kept\n"


def test_files(box):
    names = ["dir/plain", 'dir/sub/a "b"\\ é.txt']
    written = box.files.write_files([{"path": name, "data": name} for name in names])
    assert [info.path for info in written] == [f"/home/user/{name}" for name in names]
    assert [box.files.read(name) for name in names] == names
    data = bytes(range(256)) * 8_000
    box.files.write("dir/large", data, gzip=True, metadata={"k": "v"})
    assert box.files.read("dir/large", format="bytes") == data
    assert box.files.rename("dir/large", "dir/moved").metadata == {"k": "v"}
    listed = [(entry.name, entry.type) for entry in box.files.list("dir")]
    assert listed == [("moved", FileType.FILE), ("plain", FileType.FILE), ("sub", FileType.DIR)]
    assert not box.files.make_dir("dir")
    watcher, events = box.files.watch_dir("dir", recursive=True), []
    box.files.remove("dir/plain")
    await_true("the event arrives", lambda: events.extend(watcher.get_new_events()) or events)
    assert (events[0].name, events[0].type.value) == ("plain", "remove")
    watcher.stop()
    with pytest.raises(FileNotFoundException):
        box.files.read("../../../" + __file__)
    with refused("directory"):
        box.files.write("dir", data * 4)
    box.files.write("/workspace/new", "")
    assert [box.files.get_info(path).owner for path in ("/workspace", "/workspace/new")] == [
        "user"
    ] * 2
    with refused("unknown user", AuthenticationException):
        box.files.list("/", user="stranger")


def test_signed_urls_and_tokens(box, options):
    box.files.write("signed", "content")
    with httpx.Client(timeout=HANG_S, trust_env=False) as client:
        assert client.get(url := box.download_url("signed")).text == "content"
        assert client.get(url.replace("signed", "other")).status_code == 401
        assert client.post(url, content=b"x").status_code == 401
        assert client.get(box.download_url("signed", None, -5)).status_code == 401
        for token in ("", box.traffic_access_token, options["api_key"]):
            headers = {"e2b-sandbox-id": box.sandbox_id, "x-access-token": token}
            url = f"{options['api_url']}/files?path=signed"
            assert client.get(url, headers=headers).status_code == 401


def test_downloads_resume_and_work_from_any_origin(box, options):
    box.commands.run("(seq 99999; printenv E2B_SANDBOX) >long; ln -s long link", **PATIENT)
    url, origin = box.download_url("link"), {"origin": "https://app.example"}
    with httpx.Client(timeout=HANG_S, trust_env=False, headers=origin) as client:
        part = client.get(url, headers={"range": "bytes=-11"})
        assert (part.status_code, part.text) == (206, "99999\ntrue\n")
        assert client.get(url, headers={"range": "bytes=2-4"}).text == "2\n3"
        assert client.get(url, headers={"if-none-match": part.headers["etag"]}).status_code == 304
        preflight = client.options(url, headers={"access-control-request-method": "POST"})
        for response in (part, preflight.raise_for_status(), client.post(url)):
            assert response.headers["access-control-allow-origin"] == "*"
        port = {"e2b-sandbox-id": "a" * 24, "e2b-sandbox-port": "8000"}
        assert "access-control-allow-origin" not in client.get(url, headers=port).headers


def test_interrupted_upload_keeps_the_old_file(box, options):
    box.files.write("kept", "old")
    url = urlsplit(box.upload_url("kept"))
    with socket.create_connection((url.hostname, url.port), HANG_S) as connection:
        head = f"POST /files?{url.query} HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n"
        connection.sendall(head.encode() + b"new" * 99_999)
    assert box.files.read("kept") == "old"


ECHO_SERVER = """
import socket
listener = socket.create_server(("127.0.0.1", 8000))
print("ready", flush=True)
while True:
    connection, head = listener.accept()[0], b""
    while not head.endswith(b"\\r\\n\\r\\n"):
        head += connection.recv(1)
    if b"websocket" in head:
        connection.sendall(b"HTTP/1.1 101 Switching Protocols\\r\\n\\r\\n")
        head = connection.recv(4).upper()
    else:
        head = b"HTTP/1.0 200 OK\\r\\n\\r\\n" + head
    connection.sendall(head)
    connection.close()
"""


def start_echo_server(sandbox):
    sandbox.files.write("echo.py", ECHO_SERVER)
    server = sandbox.commands.run("python3 -S echo.py", background=True, timeout=0)
    next(iter(server))
    server.disconnect()
    return server


def test_ports_are_reached_by_host_name(box, options):
    assert "port is not open" in visit(box, options, 8000).text
    server = start_echo_server(box)
    echoed = visit(box, options, 8000, "/a%20b?c=d", **{"x-api-key": "private"}).text
    assert echoed.startswith("GET /a%20b?c=d HTTP/1.1\r\n")
    assert "private" not in echoed
    url = urlsplit(options["api_url"])
    with socket.create_connection((url.hostname, url.port), HANG_S) as connection:
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket"
        connection.sendall(
            f"GET / HTTP/1.1\r\nHost: {box.get_host(8000)}\r\n{upgrade}\r\n\r\n".encode()
        )
        with connection.makefile("rb") as response:
            assert b" 101 " in response.readline() + response.readline()
            connection.sendall(b"ping")
            assert response.read() == b"PING"
    assert server.kill()


def test_network_is_closed_apart_from_the_operators_hosts(node, options, box, allowed_host):
    fetch = f"curl -s -o /dev/null --noproxy '' http://{allowed_host}/"
    box.commands.run(fetch, **PATIENT)
    with refused("example.org.*--tenant-host"):
        Sandbox.create(network={"allow_out": ["example.org"]}, **options)
    box.update_network({"allow_internet_access": False})
    with pytest.raises(CommandExitException):
        box.commands.run(fetch, **PATIENT)
    assert f"refused to connect to {allowed_host}" in job_of(node, box).warnings[-1]
    box.update_network({"allow_internet_access": True})
    box.commands.run(fetch, **PATIENT)
    rules = {"deny_out": ["0.0.0.0/0"], "allow_public_traffic": False}
    with Sandbox.create(
        timeout=3_600, allow_internet_access=True, network=rules, **options
    ) as shut:
        assert shut.get_info().allow_internet_access is False
        assert "asked for internet access" in job_of(node, shut).warnings[0]
        with pytest.raises(CommandExitException):
            shut.commands.run(fetch, **PATIENT)
        assert visit(shut, options, 8000).status_code == 403
        token = {"e2b-traffic-access-token": shut.traffic_access_token}
        assert visit(shut, options, 8000, **token).status_code == 502


def test_provider_keys_need_the_operators_dollar_limit(node, options):
    node.request("account", "limit", "default", "5USD/day")
    try:
        limited = Sandbox.create(timeout=3_600, **options)
    finally:
        node.request("account", "limit", "default", "none")
    with limited:
        output = limited.commands.run(f"{CALL_MODEL}; env", **PATIENT).stdout
        assert '"choices"' in output
        assert not any(key in output for key in KEYS.values())
        job = job_of(node, limited)
        assert (job.spend_max_microusd, job.models[0].calls) == (5_000_000, 1)


def test_unsupported_calls_are_rejected_by_name(box, options):
    with refused("does not support POST /sandboxes/.*/fork"):
        box.fork()
    with refused("keep_memory"):
        box.pause(keep_memory=False)
    with refused("volume mounts"):
        Sandbox.create(volume_mounts={"/data": "volume"}, **options)
    with refused("template '/etc/passwd' not found"):
        Sandbox.create("/etc/passwd", **options)
    with refused("metadata: larger"):
        Sandbox.create(metadata={"a": "x" * 10_000}, **options)


def test_timeout_pauses_and_then_kills(node, options):
    sandbox = Sandbox.create(timeout=0, lifecycle={"on_timeout": "pause"}, **options)
    await_true("it is on disk", lambda: job_of(node, sandbox).vm_state == "suspended")
    assert not sandbox.is_running()
    assert sandbox.connect(3_600).is_running()
    assert sandbox.kill()
    sandbox = Sandbox.create(timeout=3_600, **options)
    command = sandbox.commands.run("sleep 1000", background=True, **PATIENT)
    sandbox.set_timeout(0)
    with refused("was not found: reached its timeout", TimeoutException):
        command.wait()
    await_true("it has exited", lambda: job_of(node, sandbox).cause == "timeout")
    assert not sandbox.kill()


def test_tenants_have_their_own_view_and_keys_work_nowhere_else(node, options, box):
    (token, alice), (_, bob) = tenant_of(node, holder="alice"), tenant_of(node, holder="bob")
    with refused("limited to 2 GiB"):
        Sandbox.create(memory_mb=4_096, **alice)
    lifecycle = {"on_timeout": "pause", "auto_resume": True}
    hers = Sandbox.create(timeout=3_600, lifecycle=lifecycle, **alice)
    assert hers.pause()
    assert hers.commands.run("echo -n $OPENAI_API_KEY", **PATIENT).stdout == ""
    assert job_of(node, hers).holder == "alice"
    assert [one.sandbox_id for one in Sandbox.list(**alice).next_items()] == [hers.sandbox_id]
    assert not Sandbox.list(**bob).next_items()
    for other, key in ((hers, bob), (box, alice)):
        assert not Sandbox.kill(other.sandbox_id, **key)
        with pytest.raises(SandboxNotFoundException):
            Sandbox.connect(other.sandbox_id, **key)
    assert "--tenant-ports-max" in visit(hers, alice, 8000).text
    for key in ((node.state / "token").read_text().strip(), token):
        answer = httpx.get(f"{options['api_url']}/sandboxes", headers={"x-api-key": key})
        assert answer.status_code == 401
    node.request("pause", hers.sandbox_id)
    with refused("owner has paused it", AuthenticationException):
        hers.files.list("/")
    node.request("resume", hers.sandbox_id)
    node.request("grant", "revoke", token)
    await_true("her sandbox has ended", lambda: not hers.is_running())
    with pytest.raises(AuthenticationException):
        Sandbox.create(**alice)


@pytest.mark.tier("ci")
def test_run_code(options):
    with Interpreter.create(timeout=3_600, **options) as sandbox:
        sandbox.run_code("x = 20", **PATIENT)
        execution = sandbox.run_code("import os; print(os.getcwd()); x + 22", **PATIENT)
        assert (execution.logs.stdout, execution.text) == (["/home/user\n"], "42")
        assert len(sandbox.list_code_contexts()) >= 1
        assert not sandbox.commands.list()


def test_run_code_plots_and_survives_running_out_of_memory(options):
    with Interpreter.create(timeout=3_600, **options) as sandbox:
        plot = sandbox.run_code(
            "import matplotlib.pyplot as p; p.plot([1, 2]); p.show()", **PATIENT
        )
        assert base64.b64decode(plot.results[0].png).startswith(b"\x89PNG")
        assert sandbox.run_code("b'x' * 2**30", **PATIENT).error.name in {
            "KernelDied",
            "MemoryError",
        }
        assert sandbox.run_code("1", **PATIENT).text == "1"


def test_asynchronous_sdk(box, options):
    async def scenario():
        sandbox, events = await AsyncSandbox.connect(box.sandbox_id, **options), asyncio.Queue()
        watcher = await sandbox.files.watch_dir("/tmp", events.put_nowait, timeout=0)
        commands = [sandbox.commands.run(f"touch /tmp/f; echo {n}", **PATIENT) for n in range(5)]
        assert [int(result.stdout) for result in await asyncio.gather(*commands)] == [*range(5)]
        assert (await events.get()).name == "f"
        await watcher.stop()

    asyncio.run(scenario())


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
def test_paused_sandbox_resumes_with_its_memory_after_a_restart(tmp_path, stop):
    with deploy("node", tmp_path, E2B) as nodes:
        before = operator_of(nodes.home)
        sandbox = Sandbox.create(timeout=3_600, **before)
        script = "read first; read second; echo $first $second"
        command = sandbox.commands.run(script, background=True, stdin=True, timeout=0)
        command.send_stdin("before\n")
        assert sandbox.pause()
        assert not sandbox.pause()
        nodes.home.restart(stop)
        after = operator_of(nodes.home)
        assert after["api_key"] == before["api_key"]
        sandbox = Sandbox.connect(sandbox.sandbox_id, **after)
        command = sandbox.commands.connect(command.pid, **PATIENT)
        command.send_stdin("after\n")
        assert command.wait().stdout == "before after\n"
        assert sandbox.kill()
        assert not output_of("recover", "--json").count(sandbox.sandbox_id)


def test_sandbox_is_used_through_any_node_of_a_cluster(tmp_path):
    with deploy("cluster", tmp_path, (*AMPLE_SUPPLY, *E2B, "--tenant-ports-max", "1")) as nodes:
        urls = {k: v for k, v in operator_of(nodes.home).items() if k.endswith("_url")}
        for key in (operator_of(nodes.worker), tenant_of(nodes.worker)[1]):
            created, elsewhere = Sandbox.create(timeout=3_600, **key), key | urls
            sandbox = Sandbox.connect(created.sandbox_id, **elsewhere)
            assert job_of(nodes.home, sandbox).node == "worker"
            listed = Sandbox.list(**elsewhere).next_items()
            assert [one.sandbox_id for one in listed] == [created.sandbox_id]
            assert sandbox._envd_access_token not in nodes.home.request("ps", "--json")
            start_echo_server(sandbox)
            assert visit(sandbox, elsewhere, 8000).status_code == 200
            sandbox.set_timeout(7_200)
            assert sandbox.pause()
            assert sandbox.connect().files.read("echo.py") == ECHO_SERVER
            assert sandbox.kill()
            assert not created.is_running()
            token = sandbox._envd_access_token.encode()
            files = [path for path in tmp_path.rglob("*") if path.suffix in {".blk", ".jsonl"}]
            assert any(path.suffix == ".blk" for path in files), "NATS has no files here"
            assert not [path for path in files if token in path.read_bytes()]
