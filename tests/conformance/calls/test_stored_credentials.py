"""An agent's settings file with a key is named when a job has a dollar limit."""

import json

from support.conformance.job import Job
from support.conformance.marks import only

FILES = {
    ".mcp.json": json.dumps({"mcpServers": {"notes": {"env": {"COHERE_API_KEY": "fake-key"}}}})
}
NAMED = ".mcp.json sets COHERE_API_KEY"


def test_stored_credentials_are_named(mode):
    result = mode.run(Job(files=FILES, spend_max="1USD")).verify("finished")
    for text in (result.summary, result.warnings):
        assert NAMED in text
        assert "fake-" not in text


@only("fleet")
def test_an_account_limit_also_causes_the_warning(mode):
    job = Job(files=FILES, funds=None, account="team")
    table = '[[account]]\nname = "team"\nspend_max = "1 USD/day"\n'
    assert NAMED in mode.run(job, table).verify("finished").warnings
