"""Routing Amazon Bedrock does not break a job that has AWS credentials for other purposes."""

import pytest

from support.conformance.job import Job
from support.conformance.steps import INSPECT
from support.runtimes.command.sandbox import skip_without_sandbox
from support.scripted.bedrock import SECRET, Bedrock


def aws_variables(environ):
    return {name: value for name, value in environ.items() if "AWS_" in name or "BEDROCK" in name}


@pytest.mark.parametrize(
    ("has_token", "services"),
    [(False, ()), (True, ("openai",))],
)
def test_job_without_a_limit_keeps_its_aws_variables(mode, has_token, services):
    with Bedrock() as bedrock:
        environ = bedrock.environ(has_token=has_token)
        result = mode.run(Job([INSPECT], services=services, environ=environ)).verify("finished")
    assert aws_variables(result.run.events("inspect")[0]["environ"]) == environ
    assert ("not counted" in result.warnings) == has_token


def test_sandbox_with_allowed_hosts_keeps_the_keys_that_it_was_passed(mode):
    skip_without_sandbox()
    with Bedrock() as bedrock:
        keys = bedrock.environ()
        job = Job(
            [INSPECT],
            files={"aws.env": "".join(f"{name}={value}\n" for name, value in keys.items())},
            env_file="aws.env",
            spend_max="1USD",
            confine=True,
            allow_hosts=("storage.test",),
        )
        environ = mode.run(job).verify("finished").run.events("inspect")[0]["environ"]
    assert environ["AWS_SECRET_ACCESS_KEY"] == SECRET
    assert environ["AWS_ENDPOINT_URL_BEDROCK_RUNTIME"].startswith(environ["MAXWELL_GATEWAY"])
