"""Properties of model families that neither `genai-prices` nor `ecologits` provides."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

PART_TOKENS_MAX: Final = 65_536
"""The most output of one request to a model that `answers_in_parts`, and its default maximum."""
_ANSWERS_IN_PARTS: Final = "gemini-4-(?:argon|carbon|hydrogen|neon)"
_OUTPUT_MAX: Final = (
    (r"gpt-3\.5|gpt-4-(?:turbo|.*preview)|gpt-4o-2024-05-13", 4_096),
    (r"gpt-4(?:-0\d+)?$|deepseek-chat$", 8_192),
    (r"gpt-4o|gpt-audio|gpt-5(?:\.[1-6])?-chat", 16_384),
    (r"gpt-4\.1|gpt-4-32k", 32_768),
    (r"o[134](?:-|$)", 100_000),
    (r"gpt-5-pro", 272_000),
    (r"gpt-(?:5(?:\.[1-6])?|6(?:\.[1-3])?)(?:-|$)", 128_000),
    (r"claude-[a-z]+-4[-.]5", 64_000),
    (r"claude-[a-z]+-(?:4[-.][6-8]|5(?:[-.][1-6])?)(?:-\d{8})?$", 128_000),
    (r"gemini-(?:2\.5|3(?:\.[1-8])?)-", 65_536),
    (_ANSWERS_IN_PARTS, PART_TOKENS_MAX),
)
"""The longest response of each family. Patterns must not match future versions."""
_NEVER_REASONS: Final = re.compile(
    r"(?:ft:)?gpt-(?:3\.5|4)|gpt-5-chat|chatgpt-4o|gpt-audio|gemini-(?:1|2\.0)(?!.*thinking)"
    r"|deepseek-chat$|(?:meta[-.])?llama|gemma-?[123]|mi[nx](?:is)?tral|codestral|babbage|davinci"
)
_REASONS_ON_REQUEST: Final = re.compile(
    r"claude-(?:3|[a-z]+-4)(?!.*thinking)|gpt-5\.[1-6](?:-|$)|gemini-2\.5-flash"
)


def bare_name(model: str) -> str:
    """Removes a router's prefix, and the geography, vendor and version of a Bedrock model ID."""
    name = model.rpartition("/")[2]
    match = re.fullmatch(r"(?:[a-z-]+\.)?(?:anthropic|openai)\.(.+?)(?:-v\d+(?::\d+)?)?", name)
    return match[1] if match else name


@lru_cache(256)
def find_output_max(model: str) -> int | None:
    """Returns a model's output token limit, or None if it is unknown."""
    name = bare_name(model)
    return next((tokens for pattern, tokens in _OUTPUT_MAX if re.match(pattern, name)), None)


@lru_cache(256)
def answers_in_parts(model: str) -> bool:
    """Returns whether a model's long answers span several requests, under one output maximum."""
    return re.match(_ANSWERS_IN_PARTS, bare_name(model)) is not None


@lru_cache(256)
def may_reason(model: str, *, is_turned_off: bool) -> bool:
    """Returns whether a model may generate billed tokens that it does not stream.

    `is_turned_off` says whether the request asks for no reasoning, which unknown models may ignore.
    """
    name = bare_name(model).lower()
    return not (_NEVER_REASONS.match(name) or (is_turned_off and _REASONS_ON_REQUEST.match(name)))
