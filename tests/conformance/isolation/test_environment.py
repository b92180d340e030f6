"""Keys from files are counted, and nothing goes uncounted or unlimited without a warning."""

import re
import resource
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from support.conformance.job import Job
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import INSPECT, LOAD_DOTENV, PAUSE, one_cent_call
from support.program import await_true
from support.provider import KEYS
from support.runtimes.command.meters import MEMORY_METERS, cgroups_of
from support.runtimes.command.sandbox import skip_without_sandbox


@pytest.fixture
def dotenv(provider):
    variables = provider.environ("openai") | {"GREETING": "hello"}
    return "".join(f"{name}={value}\n" for name, value in variables.items())


def assert_key_is_replaced(result):
    environ = result.run.events("inspect")[0]["environ"]
    assert environ["GREETING"] == "hello"
    assert KEYS["openai"] not in str(environ)
    assert result.invoice.total_microusd == 10_000


@also_in_vm
def test_keys_from_an_env_file_go_through_the_gateway(mode, dotenv):
    files = {"keys": "\ufeff" + dotenv.replace("\n", "\r\n")}
    plan = [INSPECT, one_cent_call()]
    job = Job(plan, services=(), files=files, env_file="keys", spend_max="1USD")
    assert_key_is_replaced(mode.run(job).verify("finished"))


@pytest.mark.tier("ci", cases=["command"])
@also_in_vm
def test_confined_job_reads_dotenv_with_gateway_values(mode, dotenv):
    skip_without_sandbox()
    plan = [LOAD_DOTENV, INSPECT, one_cent_call()]
    job = Job(plan, files={".env": dotenv}, confine=True, spend_max="1USD")
    result = mode.run(job).verify("finished")
    assert_key_is_replaced(result)
    assert "bypass" not in result.summary
    assert (result.run.directory / ".env").read_text() == dotenv


def test_ways_around_the_gateway_are_named(mode, dotenv):
    environ = {"REPLICATE_API_TOKEN": "fake-replicate-token"}
    job = Job(files={".env": dotenv}, environ=environ, spend_max="1USD")
    result = mode.run(job).verify("finished")
    for text in (result.summary, result.warnings):
        for name in ("REPLICATE_API_TOKEN", ".env", "OPENAI_API_KEY", "--confine"):
            assert name in text
        assert "fake-" not in text
    assert result.summary.count("REPLICATE_API_TOKEN") >= 2, "at start and in the bill"
    assert "no model call was counted" in result.summary


@pytest.mark.parametrize("confine", [False, True])
def test_other_platforms_get_no_key_under_a_dollar_limit(mode, confine):
    if confine:
        skip_without_sandbox()
    address = {"ANTHROPIC_VERTEX_BASE_URL": "https://models.test/v1"}
    names = ("ANTHROPIC_FOUNDRY_API_KEY", "ANTHROPIC_AWS_API_KEY", "OPENAI_WEBHOOK_SECRET")
    secrets = dict.fromkeys((*names, "ANTHROPIC_CUSTOM_HEADERS"), "fake-secret")
    text = "".join(f"{name}={value}\n" for name, value in (address | secrets).items())
    options = {"files": {"keys": text}, "env_file": "keys", "confine": confine}
    job = Job([INSPECT, one_cent_call()], services=("openai",), spend_max="1USD", **options)
    result = mode.run(job).verify("finished")
    environ = result.run.events("inspect")[0]["environ"]
    assert (environ.items() >= address.items()) == confine
    assert not any(environ.get(name) == "fake-secret" for name in names[:2])
    assert (environ.get("OPENAI_WEBHOOK_SECRET") == "fake-secret") != confine
    assert not confine or "fake-secret" not in str(environ)
    assert "Vertex AI" not in result.warnings


@only(*DAEMON_MODES)
def test_funds_that_leave_calls_unlimited_cause_a_warning(mode):
    def warns(**options):
        result = mode.run(Job(funds="20J", **options)).verify("finished")
        return re.search("warning: .*--energy-max", result.done.err)

    assert warns()
    assert not warns(services=())
    assert not warns(energy_max="1kJ")


@pytest.mark.skipif(bool(MEMORY_METERS), reason="the memory controller replaces RLIMIT_DATA")
def test_confined_job_has_a_default_memory_limit(mode):
    """Reads the RLIMIT_DATA that backs a memory limit, instead of allocating 4 GiB."""
    skip_without_sandbox()
    result = mode.run(Job([INSPECT], confine=True, services=())).verify("finished")
    limit_bytes = result.run.events("inspect")[0]["data_limit_bytes"]
    assert limit_bytes != resource.RLIM_INFINITY
    assert limit_bytes <= 17 << 30, "four times the limit, plus 1 GiB"


@pytest.mark.skipif(not MEMORY_METERS, reason="requires the cgroup memory controller")
def test_confined_job_has_a_default_cgroup_memory_limit(mode, tmp_path):
    skip_without_sandbox()
    job = Job([PAUSE], confine=True, services=(), files={"marker": str(tmp_path)})

    def find_workload():
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_workload = (process / "cmdline").read_bytes().split(b"\0")[1:3] == [
                    b"-IS",
                    b"workload.py",
                ]
                if is_workload and (process / "cwd/marker").read_text() == str(tmp_path):
                    return process
        return None

    with ThreadPoolExecutor() as pool:
        result = pool.submit(mode.run, job)
        await_true("the job is running", find_workload)
        process = find_workload()
        groups = cgroups_of(process.name)
        key, name = ("memory", "limit_in_bytes") if "memory" in groups else ("", "max")
        limit = Path(groups[key], f"memory.{name}").read_text()
        (process / "cwd/resume").touch()
    result.result().verify("finished")
    assert int(limit) == 4 << 30
