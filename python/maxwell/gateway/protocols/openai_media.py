"""Gateway adapters for OpenAI's image and speech endpoints."""

from __future__ import annotations

import re
from math import ceil
from typing import TYPE_CHECKING, Final

from maxwell.gateway.error_responses import Refusal
from maxwell.gateway.json_values import as_object, as_text
from maxwell.gateway.model_request import HIDDEN_TOKENS
from maxwell.gateway.protocols.base import (
    CHOICES_MAX,
    ApiAdapter,
    StreamState,
    Usage,
    read_integer,
)
from maxwell.gateway.published_rates import read_usage

if TYPE_CHECKING:
    from maxwell.gateway.json_values import Json
    from maxwell.gateway.model_request import ModelRequest

_SQUARE_PIXELS: Final = 1024 * 1024
_SQUARE_TOKENS: Final = {"low": 300, "medium": 1_800, "high": 7_100, "auto": 7_100}
"""The most output tokens that a GPT Image model uses for 1024 by 1024 pixels, by quality."""
_OTHER_QUALITY_TOKENS: Final = 30_000
_IMAGE_TEXT_TOKENS: Final = 1_000
"""Allowance for the text that a model writes before an image, and for partial images."""
_SIZE: Final = re.compile(r"([0-9]{1,5})x([0-9]{1,5})")
_SPEECH_TOKENS_PER_BYTE: Final = 3
"""About twice the audio tokens of speech at a normal pace."""
_SPEECH_TOKENS_MIN: Final = 100
_SPEED_MIN: Final = 0.25


class Images(ApiAdapter):
    """Adapter for OpenAI's `POST /images/generations`."""

    operation = "generate_image"

    def inspect(self, request: ModelRequest) -> None:
        """Bounds the output tokens by the images' number, size and quality."""
        body = request.body
        request.is_media = request.is_batch = True
        request.choices = read_integer(body, "n", maximum=CHOICES_MAX) or 1
        request.input_tokens *= request.choices
        request.output_kinds += ("output_image_mtok",)
        if size := _SIZE.fullmatch(as_text(body.get("size"))):
            pixels = max(_SQUARE_PIXELS, int(size[1]) * int(size[2]))
        else:
            pixels = 1536 * 1024 if "gpt-image-1" in request.model else 2048 * 2048
        tokens = _SQUARE_TOKENS.get(as_text(body.get("quality")) or "auto", _OTHER_QUALITY_TOKENS)
        request.output_floor = tokens * pixels // _SQUARE_PIXELS + _IMAGE_TEXT_TOKENS

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the usage in the event that has the finished image."""
        if as_text(event.get("type")).endswith(".completed"):
            state.response["usage"] = event.get("usage")
            state.finished = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage. Output that is not broken down counts as image tokens."""
        counts = read_usage("openai", "images", response) or read_usage(
            "openai", "responses", response
        )
        if counts is None:
            return None
        images = counts.get("output_tokens", 0) - counts.get("output_text_tokens", 0)
        return Usage([("", {"output_image_tokens": images} | counts)])


class Speech(ApiAdapter):
    """Adapter for OpenAI's `POST /audio/speech`."""

    operation = "generate_speech"
    returns_audio = True

    def inspect(self, request: ModelRequest) -> None:
        """Counts the characters for a model that bills them, or else bounds the audio tokens."""
        text, speed = request.body.get("input"), request.body.get("speed")
        if not isinstance(text, str):
            raise Refusal("request", "input: expected the text to speak")
        request.is_media = request.is_batch = True
        request.input_kinds += ("input_mchars",)
        if request.model.rpartition("/")[2].startswith("tts"):
            request.input_tokens = request.characters = len(text)
            return
        request.input_tokens -= HIDDEN_TOKENS
        request.output_kinds += ("output_audio_mtok",)
        pace = max(_SPEED_MIN, min(speed, 1)) if isinstance(speed, int | float) else 1
        tokens = len(text.encode()) * _SPEECH_TOKENS_PER_BYTE + _SPEECH_TOKENS_MIN
        request.output_floor = ceil(tokens / pace)

    def read_event(self, state: StreamState, event: Json) -> None:
        """Records the usage in the last event."""
        if event.get("type") == "speech.audio.done":
            state.response["usage"] = as_object(event.get("usage"))
            state.finished = state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Returns the request's characters, or the tokens, which only an event stream reports."""
        if count := request.characters:
            # They also count as tokens, which is what a tariff entry has a price for.
            return Usage([("", {"input_tokens": count, "input_characters": count})])
        counts = read_usage("openai", "responses", response)
        return None if counts is None else Usage([("", counts)])
