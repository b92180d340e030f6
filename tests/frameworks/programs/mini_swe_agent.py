"""mini-swe-agent: its default agent, which runs the model's shell command, for two steps."""

import contextlib
import os
import sys

with contextlib.redirect_stdout(sys.stderr):
    from minisweagent.agents.default import DefaultAgent
    from minisweagent.environments.local import LocalEnvironment
    from minisweagent.models import get_model

    agent = DefaultAgent(
        get_model(os.environ["MODEL"]),
        LocalEnvironment(),
        system_template="Use the shell.",
        instance_template="{{task}}",
        step_limit=2,
    )
    result = agent.run("What is 2 + 2?")
assert result["exit_status"] == "LimitsExceeded", result
# A reply without a command is kept only in the record of the format error that it causes.
print(agent.messages[-2]["extra"]["response"]["choices"][0]["message"]["content"])
