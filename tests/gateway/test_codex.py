"""Tests the gateway's support for Codex. `tests/frameworks` runs Codex itself."""

import json
import shlex
from contextlib import closing

import httpx2
import pytest

from maxwell.gateway.engine.bypass.codex_command import RECIPE, codex_warnings
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.worker.loops.fingerprints import of_result
from maxwell.gateway.worker.loops.messages import content_text
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.provider import serving


@pytest.mark.parametrize(
    ("command", "is_warned"),
    [
        ("/opt/bin/codex 'fix it'", True),
        ("timeout 60 codex exec hi", True),
        ("npx @openai/codex hi", True),
        ("sh -c 'cd a && codex exec hi'", True),
        ("codex exec -c openai_base_url=http://real.invalid hi", True),
        (f"{RECIPE} hi", False),
        ("python agent.py --model gpt-5-codex --fast", False),
        ("harbor run -a codex -e e2b", False),
        ("sh -c 'harbor run --agent codex -e e2b'", False),
        ("harbor run --agent=codex -e e2b", False),
        ("grep codex README.md", False),
    ],
)
def test_unrouted_command_is_given_the_recipe(command, is_warned):
    assert any(RECIPE in text for text in codex_warnings(shlex.split(command))) == is_warned


def test_refusals_have_statuses_that_codex_does_not_retry():
    with (
        serving() as provider,
        closing(GatewayHarness(ThreadGateway(Purse(None, 1)), provider.environ("openai"))) as run,
        httpx2.Client(trust_env=False, timeout=None) as client,
    ):
        client.headers["Authorization"] = f"Bearer {run.variables['OPENAI_API_KEY']}"
        url, body = f"{run.variables['OPENAI_BASE_URL']}/responses", {"model": "o3", "input": "hi"}
        assert client.post(url, json=body).status_code == 402
        assert client.post(url, json=body, headers={"User-Agent": "codex_exec"}).status_code == 400
        assert client.get(url, headers={"Upgrade": "websocket"}).status_code == 426


@pytest.mark.parametrize("is_json", [False, True])
def test_command_results_differ_only_by_their_output(is_json):
    def fingerprint(chunk, time_s, output):
        text = f"Chunk ID: {chunk}\nWall time: {time_s:.4f} seconds\nOutput:\n{output}"
        if is_json:
            text = json.dumps({"chunk_id": chunk, "wall_time_seconds": time_s, "output": output})
        metadata = {"internal_chat_message_metadata_passthrough": {"turn_id": chunk}}
        return of_result(content_text([{"output": text} | metadata])).exact

    assert fingerprint("a871ec", 7e-6, "x") == fingerprint("75891c", 0.25, "x")
    assert fingerprint("a871ec", 7e-6, "x") != fingerprint("a871ec", 7e-6, "y")
