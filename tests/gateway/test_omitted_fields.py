"""A provider's token count does not replace the bound on a field that it leaves out."""

import json
from urllib.parse import quote

import anthropic
import pytest

from support.gateway.scripted_provider import scripted
from support.scripted.bedrock import SONNET

USD = 1_000_000
CLAUDE = "claude-sonnet-4-6"
TEXT = "word " * 80_000
"""By its bytes, it costs more than half a dollar at each of these models."""
MESSAGES = [{"role": "user", "content": TEXT}]
CALLS = {
    # The gateway's path, the body, and the provider's path for counting.
    "messages": (
        "/anthropic/v1/messages",
        {"model": CLAUDE, "max_tokens": 300, "messages": MESSAGES},
        "/v1/messages/count_tokens",
    ),
    "chat": (
        "/openai/v1/chat/completions",
        {"model": "gpt-4.1", "max_tokens": 300, "messages": MESSAGES},
        "/v1/responses/input_tokens",
    ),
    "responses": (
        "/openai/v1/responses",
        {"model": "gpt-4.1", "max_output_tokens": 300, "input": TEXT},
        "/v1/responses/input_tokens",
    ),
    "interactions": (
        "/gemini/v1beta/interactions",
        {"model": "gemini-2.5-pro", "input": TEXT},
        "/v1beta/models/gemini-2.5-pro:countTokens",
    ),
    "converse": (
        f"/bedrock/model/{SONNET}/converse",
        {"messages": [{"role": "user", "content": [{"text": TEXT}]}]},
        f"/model/{quote(SONNET.partition('.')[2])}/count-tokens",
    ),
}


@pytest.mark.parametrize("api", CALLS)
def test_unknown_field_keeps_its_bound_by_bytes(api):
    path, body, count_path = CALLS[api]
    with scripted(USD // 2) as (provider, run):
        provider.reply(count_path, {"input_tokens": 100})
        assert run.http().post(path, json=body | {"memory": {"text": TEXT}}).status_code == 402
        assert [one.target for one in provider.seen] == [count_path]
        assert run.http().post(path, json=body | {"memory": {"text": "a"}}).status_code == 200


@pytest.mark.parametrize("token_bytes", [40, 200_000])
@pytest.mark.parametrize(("block_tokens", "is_sent"), [(64_000, False), (6_400, True)])
def test_resumed_claude_turn_reserves_its_unfinished_block(token_bytes, block_tokens, is_sent):
    """The counting endpoint takes the token, and counts the block that it stands for."""
    resumption = {"token": "A" * token_bytes}
    usage = {"input_tokens": block_tokens, "output_tokens": 10}
    with scripted(USD // 10) as (provider, run):
        provider.reply("/v1/messages/count_tokens", {"input_tokens": block_tokens})
        provider.reply("/v1/messages", {"type": "message", "content": [], "usage": usage})

        def resume():
            run.anthropic().beta.messages.create(
                model=CLAUDE,
                max_tokens=1_000,
                messages=[{"role": "user", "content": "Think."}],
                betas=["resumption-2026-10-08"],
                extra_body={"resumption": resumption},
            )

        if is_sent:
            resume()
        else:
            with pytest.raises(anthropic.APIStatusError, match="402"):
                resume()
    count, *sent = provider.seen
    assert json.loads(count.body)["resumption"] == resumption
    assert count.headers["anthropic-beta"] == "resumption-2026-10-08"
    assert len(sent) == is_sent
