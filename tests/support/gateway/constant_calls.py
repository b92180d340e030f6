"""Requests for the provider with constant usage, and what they cost."""

from __future__ import annotations

from support.scripted.constant_usage import WORDS

SENTENCE = "".join(WORDS)
MINI = "gpt-4o-mini"
SONNET = "claude-sonnet-4-5"
CHAT_MICROUSD = 450
"""Cost of one call: 1,000 input tokens at 0.15 and 500 output at 0.60 USD per million."""


def user_messages(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]
