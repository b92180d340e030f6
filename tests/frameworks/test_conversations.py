"""One of 20 samples loops in an unmodified framework, and only that one is refused."""

import json
from collections import Counter

import pytest

from support.scripted import Reply, ScriptedProvider

pytestmark = pytest.mark.slow


class Model(ScriptedProvider):
    """Answers after two tool calls, except for sample 7."""

    def answer(self, seen):
        if seen.path.endswith("tokens"):
            return Reply({}, 404)
        body = seen.json
        step = sum(message["role"] == "assistant" for message in body["messages"])
        is_done = step == 2 and "Sample 7." not in str(body["messages"])
        reply = {"id": "r", "model": body["model"], "created": 1}
        function = {"name": "lookup", "arguments": "{}"}
        call = {"id": f"c{step}", "type": "function", "function": function}
        message = {"role": "assistant"} | ({"content": "42"} if is_done else {"tool_calls": [call]})
        finish = "stop" if is_done else "tool_calls"
        reply["choices"] = [{"index": 0, "message": message, "finish_reason": finish}]
        reply["usage"] = {"prompt_tokens": 50, "completion_tokens": 15, "total_tokens": 65}
        return Reply(reply)


@pytest.mark.parametrize("limit", ["--spend-max=5USD", "--conversation-spend-max=0.015USD"])
@pytest.mark.parametrize("agent", ["inspect", "litellm"])
def test_the_other_samples_are_scored(harness_project, agent, limit):
    with Model() as provider:
        environ = {
            "OPENAI_API_KEY": "fake",
            "OPENAI_BASE_URL": f"{provider.url}/v1",
            "MODEL": "openai/gpt-4o",
        }
        run = harness_project.run_agent(f"{agent}_samples", environ, limit)
    assert (run.code, run.stdout.split()[-2:]) == (0, ["19", "correct"]), run.stderr
    assert run.billed("refused") == 1
    events = map(json.loads, (run.directory / "events.jsonl").read_text().splitlines())
    calls = Counter(event["conversation"] for event in events if event.get("step") == "settled")
    (looping, _), *others = calls.most_common()
    assert [count for _, count in others] == [3] * 19
    assert f"refused: conversation {looping} " in " ".join(run.stderr.split())
