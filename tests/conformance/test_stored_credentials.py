"""Cloud credentials and agent settings files are named when a job has a dollar limit."""

import json

from conformance import only
from conformance.job import Job


def test_stored_credentials_are_named(mode):
    servers = {"mcpServers": {"notes": {"env": {"COHERE_API_KEY": "fake-cohere-key"}}}}
    environ = {"AWS_PROFILE": "fake-profile", "GOOGLE_APPLICATION_CREDENTIALS": "fake-path"}
    job = Job(files={".mcp.json": json.dumps(servers)}, environ=environ, spend_max="1USD")
    result = mode.run(job).verify("finished")
    for text in (result.summary, result.warnings):
        for name in (*environ, ".mcp.json sets COHERE_API_KEY"):
            assert name in text
        assert "fake-" not in text


@only("fleet")
def test_an_account_limit_also_causes_the_warning(mode):
    job = Job(environ={"AWS_PROFILE": "fake-profile"}, funds=None, account="team")
    table = '[[account]]\nname = "team"\nspend_max = "1 USD/day"\n'
    assert "AWS_PROFILE" in mode.run(job, table).verify("finished").warnings
