"""The legacy completions endpoint is billed, and tokenizers are passed through."""

import openai
import pytest

from support.gateway.session import session
from support.provider import openai_api, server

MODEL = "gpt-3.5-turbo-instruct"


@pytest.mark.parametrize(
    "fields",
    [
        {"prompt": "hi"},
        {"prompt": "hi", "stream": True, "max_tokens": 500},
        {"prompt": [1, 2, 3], "max_tokens": 0, "echo": True, "logprobs": 1},
        {"prompt": [[1, 2], [3]], "max_tokens": None},
        {"prompt": ["a", "b", "c"], "n": 2, "best_of": 3, "max_tokens": 4_000},
    ],
)
def test_bill_equals_the_invoice(fields):
    with session(10_000, output_tokens=4_000) as s:
        reply = s.run.openai().completions.create(model=MODEL, **fields)
        choices = [chunk.choices for chunk in reply] if "stream" in fields else [reply.choices]
    assert all(choices)
    assert s.billed_microusd == s.invoice.total_microusd > 0
    if "max_tokens" not in fields:
        assert s.invoice.lines[0].output_tokens == 16
        assert "max_tokens" not in s.last_body


@pytest.mark.parametrize(("prompts", "suffix"), [(400, ""), (10, "x" * 1_000)])
def test_every_prompt_is_reserved(prompts, suffix):
    with session(10_000) as s, pytest.raises(openai.APIStatusError, match="402"):
        s.run.openai().completions.create(model=MODEL, prompt=["a"] * prompts, suffix=suffix)


@pytest.mark.parametrize("path", ["/tokenize", "/detokenize", "/v1/tokenize", "/v1/tokenize-text"])
def test_tokenizer_is_reached_beside_or_below_the_base_url(monkeypatch, path):
    monkeypatch.setattr(server, "SERVICES", (("openai", "", openai_api, ""),))
    monkeypatch.setitem(openai_api.ROUTES, path, lambda _: {"tokens": [7]})
    with session() as s:
        root = s.run.variables["OPENAI_BASE_URL"].removesuffix("/v1")
        assert s.http.post(root + path, json={"prompt": "hi"}).json() == {"tokens": [7]}
    assert s.steps == []
