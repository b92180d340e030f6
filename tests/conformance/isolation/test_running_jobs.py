"""`exec`, `cp`, `pause` and `resume` on a node, through another node, and with grants."""

import asyncio
import itertools
import json
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import pytest

import maxwell
from maxwell.client.requests import process_path
from maxwell.cluster.transport.relay import ACK_TIMEOUT_S
from maxwell.errors import MaxwellError
from maxwell.records.api.models import NewGrant
from support.conformance import sandbox_checks
from support.conformance.deployment import CORE_POWER_MW, clean_environment, cli, deploy, output_of
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.tenant import ALLOW, HTTPS, Tenant, rejected
from support.program import HANG_S, await_true
from support.runtimes.command.sandbox import skip_without_sandbox

IDLE = ["sleep", "3600"]
EXAMPLE = Path(__file__).parents[3] / "examples" / "sandbox.py"
_numbers = itertools.count(1)


@pytest.fixture
def nodes(mode_name, shared_deployment):
    skip_without_sandbox()
    return shared_deployment(mode_name)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def connect(stack):
    return lambda daemon, **grant: stack.enter_context(maxwell.connect_sync(daemon.state, **grant))


@pytest.fixture
def start(stack, tmp_path):
    """Submits a job that is killed after the test."""

    def kill(job):
        with suppress(MaxwellError):
            job.kill()

    def submit(node, target=IDLE, **terms):
        (work := tmp_path / f"entered{next(_numbers)}").mkdir()
        job = node.submit(target, name=work.name, cwd=work, funds="5kJ", **terms)
        stack.callback(kill, job)
        return job

    return submit


def failure(node, name, method, resource, body):
    with (
        pytest.raises(MaxwellError) as raised,
        node.opened(method, process_path(name, resource), [body], length=len(body)),
    ):
        pass
    return raised.value.code, raised.value.message.replace(name, "NAME"), raised.value.hint


def sandbox_requests(exec_id):
    return [
        ("POST", "/exec", b'{"command": ["true"]}'),
        ("POST", f"/exec/{exec_id}", b'{"input": "intruder"}'),
        ("GET", "/archive?path=.", b""),
        ("PUT", "/archive?path=.", bytes(1024)),
        ("GET", "/exec", b""),
        ("POST", "/exec/2", b'{"signal": 9}'),
        ("GET", "/files?path=.", b""),
        ("POST", "/files", b'{"action": "mkdir", "path": "a"}'),
        ("GET", "/files/data?path=a", b""),
        ("PUT", "/files/data?path=a", b""),
        ("GET", "/files/events?path=.", b""),
        ("POST", "/ports/80", b""),
    ]


def check_is_hidden(node, name, exec_id):
    for request in [*sandbox_requests(exec_id), ("POST", "/pause", b""), ("POST", "/resume", b"")]:
        answer = failure(node, name, *request)
        assert answer[0] == "MX2002", request
        assert answer == failure(node, "missing", *request)


@only(*DAEMON_MODES)
def test_commands_and_copies_run_in_the_job_and_are_billed_to_it(nodes, connect, start, tmp_path):
    is_cluster = nodes.home is not nodes.worker
    job = start(connect(nodes.home), confine=True, carry=is_cluster, env={"GREETING": "hello"})
    done = job.exec("echo $GREETING $MORE; cat >&2; exit 3", env={"MORE": "you"}, input=b"\xff")
    assert (done.exit_code, done.stdout, done.stderr) == (3, b"hello you\n", b"\xff")
    assert not is_cluster or job.info().node == nodes.worker.name

    data = random.Random(0).randbytes(3 << 20)  # Larger than a NATS message.
    (outside := tmp_path / "outside").write_bytes(data)
    nodes.home.request("cp", outside, f"{job.name}:copy")
    assert job.read_file("copy") == data
    link = ("ln", "-s", outside, "link")
    output_of("exec", "--node", nodes.home.state, job.name, "--", *link)
    with pytest.raises(MaxwellError, match="link"):
        job.read_file("link")

    before_uj = job.info().energy_uj
    job.exec("ulimit -t 1; while :; do :; done")  # About a CPU second: the kernel samples it.
    await_true("it is billed", lambda: job.info().energy_uj - before_uj > 500 * CORE_POWER_MW)

    paused = job.pause()
    assert (paused.paused, paused.paused_by_user, paused.account) == (True, True, "default")
    with rejected("MX2005", "paused"):
        job.write_file("refused", data)
    assert not job.resume().paused_by_user

    async def use_asyncio():
        async with maxwell.connect(nodes.home.state) as node:
            same = node.process(job.name)
            await same.write_file("new/text", "text")
            await same.copy_out("new", tmp_path)
            await same.copy_in(tmp_path / "new", "again")
            assert (await same.exec("cat again/text")).stdout == await same.read_file("new/text")
            assert await same.ports() == {}

    asyncio.run(use_asyncio())
    assert (tmp_path / "new/text").read_text() == "text"

    with job.exec_stream("echo $$; exec yes") as abandoned:
        pid = int(next(iter(abandoned))[1].split()[0])
    await_true("the command ends", lambda: job.exec(f"kill -0 {pid}").exit_code)

    job.kill()
    job.wait()
    with rejected("MX2002", "has exited"):
        job.exec("true")


@only(*DAEMON_MODES)
def test_exec_command_starts_as_the_first_choice_of_the_oom_killer(nodes, connect, start):
    job = start(connect(nodes.worker), confine=True)
    done = job.exec("cat /proc/$$/oom_score_adj /proc/$PPID/oom_score_adj /proc/1/oom_score_adj")
    command, server, init = done.stdout.split()
    assert (command, server) == (b"1000", init)
    assert job.exec("ls /proc/$$/fd; true").stdout == b"0\n1\n2\n"


@only(*DAEMON_MODES)
def test_detached_commands_files_and_ports_of_a_confined_job(nodes, connect, start):
    node = connect(nodes.home)
    job = node.process(start(connect(nodes.worker), confine=True, memory_max="256MiB").name)
    sandbox_checks.check_memory_limit(job)
    sandbox_checks.check_detached_commands(node, job)
    sandbox_checks.check_files(node, job)
    sandbox_checks.check_ports(node, job)
    with rejected("MX1009", "another user"):
        job.exec("true", user="12345")
    api = sandbox_checks.Api(node, job)
    with ThreadPoolExecutor(100) as pool:
        assert set(pool.map(lambda n: api.put(f"burst/{n}", b"a")[0], range(100))) == {200}

    command = ("exec", "--node", nodes.home.state)
    pid = output_of(*command, "-di", job.name, "--", "head", "-c1").strip()
    assert output_of(*command, "--list", job.name) == f"{pid}\thead -c1\n"

    async def use_asyncio():
        async with maxwell.connect(nodes.home.state) as client:
            same = client.process(job.name)
            other = await same.exec_detached("cat", stdin=True)
            assert [found.pid for found in await same.exec_list()] == [int(pid), other]
            async with same.exec_attach(int(pid)) as attached:
                await attached.write("a")
                assert [part async for part in attached] == [(1, b"a")]

    asyncio.run(use_asyncio())


@pytest.mark.usefixtures("vm_environment")
def test_vm_serves_other_users_and_survives_its_commands(stack, connect, start, tmp_path_factory):
    nodes = stack.enter_context(deploy("node", tmp_path_factory.mktemp("node")))
    node = connect(nodes.home)
    job = start(node, ["/proc/self/exe", "idle"], vm=True, user="root", memory_max="128MiB")
    sandbox_checks.check_users(node, job)
    sandbox_checks.check_detached_commands(node, job)
    sandbox_checks.check_files(node, job)
    sandbox_checks.check_ports(node, job)
    sandbox_checks.check_memory_limit(job)
    pid = job.exec_detached(["head", "-c1"], stdin=True)
    job.pause()
    job.resume()
    with job.exec_attach(pid) as attached:
        attached.write("a")
        assert sandbox_checks.output(attached) == b"a"
    job.exec("kill $(cat /sys/fs/cgroup/command/main/cgroup.procs)")
    assert job.wait().exit_code == 0


@only(*DAEMON_MODES)
def test_jobs_without_a_sandbox_are_rejected_by_name(nodes, connect, start):
    home, worker = connect(nodes.home), connect(nodes.worker)
    jobs = {
        "a Wasm module": start(home, "samples:sleeper.wasm", args=["600000"]),
        "an unconfined command": home.process(start(worker).name),
    }
    for kind, job in jobs.items():
        with rejected("MX1009", f"^exec is not supported .* {kind}"):
            job.exec("true")
        with rejected("MX1009", f"^cp is not supported .* {kind}"):
            job.read_file("file")
        for request in sandbox_requests("id"):
            assert failure(home, job.name, *request)[0] == "MX1009", request
    assert "`maxwell run`" in cli("exec", "--node", nodes.home.state, "absent", "--", "true").err


@only("node")
def test_pause_events_reach_only_clients_that_ask_for_them(nodes, stack, connect, start):
    node = connect(nodes.home)
    job = start(node)
    feeds = [stack.enter_context(node.opened("GET", f"/v1/events{q}")) for q in ("", "?pauses=1")]
    job.pause()
    job.resume()
    job.kill()
    for feed, expected in zip(feeds, (set(), {"paused", "resumed"}), strict=True):
        changes = (e["change"] for e in map(json.loads, feed) if e["process"]["name"] == job.name)
        assert set(iter(changes.__next__, "ended")) - {"started"} == expected


@only(*DAEMON_MODES)
def test_a_grant_reaches_only_its_own_jobs_while_it_lasts(nodes, connect, start):
    issuer = connect(nodes.worker)
    alice, bob = (issuer.make_grant(NewGrant(energy="10kJ", holder=name)) for name in "ab")
    job = start(connect(nodes.worker, grant=alice.token), confine=True)
    qualified = f"{job.name}@{alice.grant.id}"

    # The API rewrites job names in its own responses, but must not change a job's data.
    data = f'{{"name":"{qualified}"}}\n'.encode()
    aliased = connect(nodes.home).process(f"{job.name}@a")
    aliased.write_file("names", data)
    assert job.read_file("names") == aliased.read_file("names") == data
    with aliased.exec_stream("cat", stdin=True) as command:
        command.write(data)
        command.close_stdin()
        assert b"".join(part for _, part in command) == data

    with job.exec_stream("trap '' TERM; echo ready; cat", stdin=True) as command:
        output = iter(command)
        assert next(output) == (1, b"ready\n")
        for name in (job.name, qualified):
            check_is_hidden(connect(nodes.home, grant=bob.token), name, command._state._id)
        if nodes.home is not nodes.worker:  # Through another node, a grant is the only credential.
            tenant = connect(nodes.home, grant=alice.token)
            for request in sandbox_requests(command._state._id):
                assert "owner submitted" in failure(tenant, job.name, *request)[1]
        issuer.revoke_grant(alice.token)
        with suppress(MaxwellError):
            assert not list(output)
        assert command.exit_code != 0
    with rejected("MX1620", "revoked"):
        job.read_file("names")
    issuer.revoke_grant(bob.token)


@pytest.mark.usefixtures("vm_environment")
@only(*DAEMON_MODES)
def test_tenant_works_in_its_own_vm_over_https(mode_name, stack, connect, start, tmp_path_factory):
    root = tmp_path_factory.mktemp(mode_name)
    nodes = stack.enter_context(deploy(mode_name, root, (*HTTPS, ALLOW), environ={"SECRET": "1"}))
    alice, bob = (Tenant.issue(nodes.worker, nodes.home) for _ in range(2))
    node, other = stack.enter_context(alice.connect()), stack.enter_context(bob.connect())
    owners = start(connect(nodes.worker, grant=alice.grant), confine=True)
    for request in sandbox_requests("id"):
        assert "owner submitted" in failure(node, owners.name, *request)[1]

    job = start(node, ["sh", "-c", "trap '' TERM; sleep 3600"], vm=True)
    job.write_file("text", "text")
    assert job.pause().paused
    job.resume()
    assert job.exec("cat text; echo $SECRET$MAXWELL_GRANT").stdout == b"text\n"
    with job.exec_stream("trap '' TERM; echo ready; cat", stdin=True) as command:
        output = iter(command)
        assert next(output) == (1, b"ready\n")
        check_is_hidden(other, job.name, command._state._id)
        connect(nodes.worker).revoke_grant(alice.grant)
        with rejected("MX1620", "revoked"):
            list(output)


def test_cluster_relays_large_and_stalled_streams_until_a_node_dies(
    stack, connect, start, tmp_path_factory
):
    skip_without_sandbox()
    nodes = stack.enter_context(deploy("cluster", tmp_path_factory.mktemp("cluster")))
    job = connect(nodes.home).process(start(connect(nodes.worker), confine=True).name)
    data = random.Random(0).randbytes(3 << 20) * 100
    job.write_file("large", data)
    assert sha256(job.read_file("large")).digest() == sha256(data).digest()
    with job.exec_stream("head -c 50000000 large; rm large") as unread:
        job.exec(f"sleep {ACK_TIMEOUT_S + 10}", check=True)
        assert sum(len(part) for _, part in unread) == 50_000_000
    with job.exec_stream(IDLE) as command:
        nodes.worker.restart(signal.SIGKILL)
        with pytest.raises(MaxwellError):
            list(command)


@pytest.mark.timeout(4 * HANG_S)  # It may build a template, and then takes over 50 steps.
@pytest.mark.usefixtures("vm_environment")
def test_sandbox_example(tmp_path):
    done = subprocess.run(
        [sys.executable, EXAMPLE],
        cwd=tmp_path,
        env=clean_environment(None),
        capture_output=True,
        text=True,
        timeout=3 * HANG_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "from a file: 49\npaused: True\n12 squared, from the server: 144\n" in done.stdout
    results = {int(file.name): int(file.read_text()) for file in (tmp_path / "results").iterdir()}
    assert results == {number: number**2 for number in range(1, 51)}
