"""A request may leave the choice of its model to a prompt that the provider stores."""

import json

import openai
import pytest

from support.gateway.scripted_provider import scripted

PROMPT = {"id": "pmpt_1"}
REPLY = {"id": "r", "model": "gpt-4o", "usage": {"input_tokens": 1_000, "output_tokens": 100}}


def test_request_is_unchanged_and_billed_as_the_model_that_answers():
    with scripted() as (provider, run):
        provider.reply("/v1/responses", REPLY)
        run.openai().responses.create(prompt=PROMPT)
    (sent,) = (seen for seen in provider.seen if seen.method == "POST")
    assert json.loads(sent.body) == {"prompt": PROMPT}
    assert [(bill.model, bill.cost_microusd) for bill in run.close()] == [("gpt-4o", 3_500)]


@pytest.mark.parametrize(
    ("prompt", "message"),
    [
        (PROMPT, r"pmpt_1.*--fallback-price"),
        ({"id": "gpt-4o-mini"}, "names no model"),
        ("pmpt_1", "names no model"),
    ],
)
def test_limit_needs_a_price_for_the_prompt(prompt, message):
    with (
        scripted(5_000_000) as (provider, run),
        pytest.raises(openai.BadRequestError, match=message),
    ):
        run.openai().responses.create(prompt=prompt)
    assert not provider.seen
