"""A client that holds only a grant runs commands in a VM over HTTPS, and reaches nothing else."""

import asyncio
import json
import re
import signal
from dataclasses import dataclass

import pytest

import maxwell
from maxwell.client import requests
from maxwell.records.api.models import Submission
from support.conformance.deployment import Daemon, deploy, output_of
from support.conformance.job import Job
from support.conformance.steps import INSPECT, one_cent_call
from support.conformance.tenant import ALLOW, HTTPS, Tenant, rejected
from support.package_index import package_index
from support.program import await_true
from support.provider import KEYS, Invoice, serving

pytestmark = pytest.mark.usefixtures("vm_environment")
WORK = "tr a-z A-Z < input > output; cat output; echo $GREETING; exit 3"
KINDS = ["node", "cluster"]


@dataclass(frozen=True)
class Operator:
    node: Daemon
    provider: object
    allowed_host: str


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    """A node that has secrets in its environment, and allows tenants one host."""
    with serving() as provider, package_index() as host:
        environ = provider.environ("openai") | {"OPERATOR_SECRET": "hunter2"}
        options = (*HTTPS, ALLOW, "--tenant-host", host)
        with deploy("node", tmp_path_factory.mktemp("node"), options, environ=environ) as nodes:
            yield Operator(nodes.home, provider, host)


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/input").write_text("text\n")
    return tmp_path / "work"


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("kind", KINDS)
def test_tenant_uploads_a_directory_and_gets_logs_and_results(kind, request, work, tmp_path):
    def check(issuer, entry):
        tenant = Tenant.issue(issuer, entry, holder="alice")
        flags = ("--vm", "--wait", "--name=job", "--funds=1kJ", "--env=GREETING=hello")
        done = tenant.cli("submit", *flags, "--", "sh", "-c", WORK, cwd=work)
        assert (done.code, done.out) == (3, b"TEXT\nhello\n"), done.err
        assert re.match(r"maxwell: VM with image default on QEMU .* isolates less", done.err)
        assert (work / "output").read_text() == "TEXT\n"
        with tenant.connect() as node, Tenant.issue(issuer, entry).connect() as other:
            assert list(node.process("job").logs()) == ["TEXT", "hello"]
            status = node.process("job").info()
            assert (status.holder, status.image) == ("alice", "default")
            assert node.grants()[0].left_uj == 100_000_000_000 - status.paid_credits
            with rejected("MX2002", "not found"):
                other.process("job").download(tmp_path / "stolen")
        assert not list(issuer.state.glob(f"workdirs/{status.directory_id}"))

    if kind == "node":
        check(*[request.getfixturevalue("operator").node] * 2)
    else:
        with deploy(kind, tmp_path, (*HTTPS, ALLOW)) as nodes:
            check(nodes.worker, nodes.home)


@pytest.mark.parametrize("kind", KINDS)
def test_emulation_requires_consent_of_the_node_that_runs_the_job(kind, work, tmp_path):
    with deploy(kind, tmp_path, HTTPS) as nodes:
        if kind == "cluster":  # Only the node that forwards the request consents.
            config = nodes.home.state.with_suffix(".toml")
            config.write_text(f"{config.read_text()}allow_emulated_tenants = true\n")
            nodes.home.restart(signal.SIGTERM)
            nodes.home.await_members("home", "worker")
        done = Tenant.issue(nodes.worker, nodes.home).cli("submit", "--vm", "--", "true", cwd=work)
        assert done.code != 0
        assert "MX2108" in done.err
        assert ALLOW in done.err
        assert not list(nodes.worker.state.glob("workdirs/*"))


def test_restarted_node_does_not_resume_a_tenant_without_consent(work, tmp_path):
    with deploy("node", tmp_path, HTTPS, node={"allow_emulated_tenants": True}) as nodes:
        with Tenant.issue(nodes.home).connect() as node:
            command = ["sh", "-c", "echo up; sleep 600"]
            job = node.submit(command, vm=True, cwd=work, funds="1kJ", restart="always")
            assert next(job.logs()) == "up"
        config = nodes.home.state.with_suffix(".toml")
        config.write_text(config.read_text().replace("true", "false"))
        nodes.home.restart(signal.SIGTERM)
        await_true("the job is dropped", lambda: "under emulation" in nodes.home.log.read_text())
        assert json.loads(nodes.home.request("ps", "--json")) == []


def test_host_resources_and_excessive_limits_are_rejected(operator, tmp_path, subtests):
    (secret := tmp_path / "secret").write_text("KEY=value\n")
    port = operator.allowed_host.partition(":")[2]
    cases = [
        ({"vm": False}, {}, "MX1009", "command"),
        ({"vm": False, "confine": True}, {}, "MX1009", "command"),
        ({"vm": False, "image": "default"}, {}, "MX1009", "vm = false"),
        ({"folder": str(tmp_path)}, {}, "MX1009", "folder"),
        ({"dirs": [str(tmp_path)]}, {}, "MX1009", "dirs"),
        ({"env_file": str(secret)}, {}, "MX1009", "env_file"),
        ({"stdin": str(secret)}, {}, "MX1009", "stdin"),
        ({"stdin": f"samples:../../../../../../../..{secret}"}, {}, "MX1009", "stdin"),
        ({"env_only": False}, {}, "MX1009", "env_only"),
        ({"model_servers": [operator.allowed_host]}, {}, "MX1009", "model_servers"),
        ({"gpus": 1, "vm": False}, {}, "MX1009", "gpus"),
        ({"rewards": ["any"]}, {}, "MX1009", "rewards"),
        ({}, {"masked_files": [str(secret)]}, "MX1009", "masked_files"),
        ({}, {"carry": True}, "MX1009", "carry"),
        ({}, {"directory": "../" * 21 + "a"}, "MX2022", "upload not found"),
        ({"allow_hosts": [f"localhost:{port}"]}, {}, "MX1009", "allow_hosts"),
        (
            {"allow_hosts": [operator.allowed_host, f"127.0.0.1:{port}"]},
            {},
            "MX1009",
            "allow_hosts",
        ),
        ({"spend_max": "1USD"}, {}, "MX1009", "cannot pay for model calls"),
        ({"image": "missing"}, {}, "MX2102", "image"),
        ({"disk_max": "81GiB"}, {}, "MX1006", "limited to 80 GiB"),
        ({"memory_max": "3GiB"}, {}, "MX1006", "limited to 2 GiB"),
        ({"memory_max": "1MiB", "count": 9, "parallel": 9}, {}, "MX1006", "limited to 2 GiB"),
        ({"cores": 2}, {}, "MX1006", "requests 2 cores"),
    ]
    before = set(operator.node.state.glob("workdirs/*"))
    with Tenant.issue(operator.node).connect() as node:
        for keys, fields, code, text in cases:
            body = Submission(process={"command": ["true"], "vm": True, **keys}, **fields)
            with subtests.test(f"{keys} {fields}"), rejected(code, text):
                node.ask(requests.submit(body))
    assert set(operator.node.state.glob("workdirs/*")) == before


def test_memory_limit_covers_all_vms_of_a_grant(operator):
    def submit(node):
        process = {"command": ["true"], "vm": True, "start_after": "1 h"}
        return node.ask(requests.submit(Submission(process=process))).processes[0]

    with (
        Tenant.issue(operator.node).connect() as node,
        Tenant.issue(operator.node).connect() as other,
    ):
        names = [submit(node) for _ in range(4)]
        with rejected("MX1006", "2 GiB is in use"):
            submit(node)
        with (
            rejected("MX2005", "still in use"),
            node.opened("DELETE", requests.directory_path(names[0])),
        ):
            pass
        other.process(submit(other)).kill()
        node.process(names.pop()).kill()
        for name in (*names, submit(node)):
            node.process(name).kill()


@pytest.mark.parametrize("spend_max", [None, "1USD"])
def test_vm_gets_only_its_own_variables_and_permitted_model_calls(operator, tmp_path, spend_max):
    """The tenant's provider address must not redirect the gateway, which has the node's key."""
    job = Job([INSPECT, *[one_cent_call()] * bool(spend_max)])
    job.write(tmp_path / "job")
    operator.provider.invoice = invoice = Invoice()
    tenant = Tenant.issue(operator.node, spend_max=spend_max)
    # A limit that the holder adds does not unlock the node's keys.
    narrowed = output_of("grant", "narrow", tenant.grant, "--spend-max=0.5USD").strip()
    variables = {"OPENAI_BASE_URL": f"http://{operator.allowed_host}", "PYTHONHOME": "/usr"}
    flags = ("--vm", "--wait", "--funds=1kJ", *(f"--env={k}={v}" for k, v in variables.items()))
    command = ("python3", "-IS", "workload.py", "journal")
    done = Tenant(tenant.url, narrowed).cli("submit", *flags, "--", *command, cwd=tmp_path / "job")
    assert done.code == 0, done.err
    environ = json.loads((tmp_path / "job/journal").read_text().splitlines()[1])["environ"]
    assert environ["PYTHONHOME"] == "/usr"
    assert not {"OPERATOR_SECRET", "MAXWELL_NODE", "MAXWELL_GRANT"} & environ.keys()
    assert KEYS["openai"] not in str(environ)
    assert ("OPENAI_API_KEY" in environ) == bool(spend_max)
    assert invoice.total_microusd == (10_000 if spend_max else 0)


def test_async_client_reaches_a_permitted_host_and_downloads(operator, work):
    tenant = Tenant.issue(operator.node)
    code = f"import urllib.request as r; r.urlretrieve('http://{operator.allowed_host}', 'page')"

    async def run():
        async with maxwell.connect(tenant.url, grant=tenant.grant) as node:
            terms = {
                "vm": True,
                "cwd": work,
                "funds": "1kJ",
                "allow_hosts": [operator.allowed_host],
            }
            job = await node.submit(["python3", "-c", code], **terms)
            assert (await job.wait()).exit_code == 0, await job.communicate()
            await job.download(work)

    asyncio.run(run())
    assert (work / "page").stat().st_size


def test_wait_downloads_the_results_of_a_batch(operator, work, tmp_path):
    tenant = Tenant.issue(operator.node)
    flags = ("--vm", "--name=batch", "--count=2", "--funds=1kJ")
    command = ("sh", "-c", "cp input result-$MAXWELL_INDEX")
    assert tenant.cli("submit", *flags, "--", *command, cwd=work).code == 0
    done = tenant.cli("wait", "batch", "--download", "results", cwd=tmp_path)
    assert done.code == 0, done.err
    assert sorted(path.name for path in (tmp_path / "results").iterdir()) == [
        "result-1",
        "result-2",
    ]


def test_revocation_frees_uploads_and_results(operator, work):
    tenant = Tenant.issue(operator.node)
    with tenant.connect() as node, maxwell.connect_sync(operator.node.state) as owner:
        job = node.submit(["touch", "output"], vm=True, cwd=work, funds="1kJ")
        assert job.wait().exit_code == 0
        pattern = f"*/{node.grants()[0].id}*"
        stored = {path.parent.name for path in operator.node.state.glob(pattern)}
        assert stored == {"uploads.grants", "workdirs"}
        owner.revoke_grant(tenant.grant)
    await_true("its files are deleted", lambda: not list(operator.node.state.glob(pattern)))
