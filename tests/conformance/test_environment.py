"""Keys from files are counted, and nothing goes uncounted or unlimited without a warning."""

import re
import resource

import pytest

from conformance import only
from conformance.job import Job
from conformance.modes import DAEMON_MODES
from conformance.steps import INSPECT, LOAD_DOTENV, one_cent_call
from executor.sandbox import skip_without_sandbox
from support.provider import KEYS


@pytest.fixture
def dotenv(provider):
    variables = provider.environ("openai") | {"GREETING": "hello"}
    return "".join(f"{name}={value}\n" for name, value in variables.items())


def assert_key_is_replaced(result):
    environ = result.run.events("inspect")[0]["environ"]
    assert environ["GREETING"] == "hello"
    assert KEYS["openai"] not in str(environ)
    assert result.invoice.total_microusd == 10_000


@pytest.mark.extended
def test_keys_from_an_env_file_go_through_the_gateway(mode, dotenv):
    files = {"keys": "\ufeff" + dotenv.replace("\n", "\r\n")}
    plan = [INSPECT, one_cent_call()]
    job = Job(plan, services=(), files=files, env_file="keys", spend_max="1USD")
    assert_key_is_replaced(mode.run(job).verify("finished"))


@pytest.mark.extended
def test_confined_job_reads_dotenv_with_gateway_values(mode, dotenv):
    skip_without_sandbox()
    plan = [LOAD_DOTENV, INSPECT, one_cent_call()]
    job = Job(plan, files={".env": dotenv}, confine=True, spend_max="1USD")
    result = mode.run(job).verify("finished")
    assert_key_is_replaced(result)
    assert "bypass" not in result.summary
    assert (result.run.directory / ".env").read_text() == dotenv


@pytest.mark.extended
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


@pytest.mark.extended
@only(*DAEMON_MODES)
def test_funds_that_leave_calls_unlimited_cause_a_warning(mode):
    def warns(**options):
        result = mode.run(Job(funds="20J", **options)).verify("finished")
        return re.search("warning: .*--energy-max", result.done.err)

    assert warns()
    assert not warns(services=())
    assert not warns(energy_max="1kJ")


@pytest.mark.extended
def test_confined_job_has_a_default_memory_limit(mode):
    """Reads the RLIMIT_DATA that backs a memory limit, instead of allocating 4 GiB."""
    skip_without_sandbox()
    result = mode.run(Job([INSPECT], confine=True, services=())).verify("finished")
    limit_bytes = result.run.events("inspect")[0]["data_limit_bytes"]
    assert limit_bytes != resource.RLIM_INFINITY
    assert limit_bytes <= 17 << 30, "four times the limit, plus 1 GiB"
