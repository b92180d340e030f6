"""Gateway adapters for OpenAI's image and speech endpoints."""

from __future__ import annotations

import re
import struct
from math import ceil
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX
from maxwell.gateway.worker.parsing.json_values import (
    TOKENS_MAX,
    as_count,
    as_list,
    as_object,
    as_text,
)
from maxwell.gateway.worker.parsing.model_request import HIDDEN_TOKENS
from maxwell.gateway.worker.pricing.prices import AUDIO_TOKENS_PER_S
from maxwell.gateway.worker.pricing.published_rates import read_usage
from maxwell.gateway.worker.protocols.base import (
    CHOICES_MAX,
    IMAGE_TOKENS,
    ApiAdapter,
    StreamState,
    Usage,
    add_image,
    read_integer,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

_SQUARE_PIXELS: Final = 1024 * 1024
_SQUARE_TOKENS: Final = {"low": 300, "medium": 1_800, "high": 7_100, "auto": 7_100}
"""The most output tokens that a GPT Image model uses for 1024 by 1024 pixels, by quality."""
_OTHER_QUALITY_TOKENS: Final = 30_000
_IMAGE_TEXT_TOKENS: Final = 1_000
"""Allowance for the text that a model writes before an image, and for partial images."""
_IMAGE_INPUT_KINDS: Final = ("input_mtok", "input_image_mtok")
_SIZE: Final = re.compile(r"([0-9]{1,5})x([0-9]{1,5})")
_SPEECH_TOKENS_PER_BYTE: Final = 3
"""About twice the audio tokens of speech at a normal pace."""
_SPEECH_TOKENS_MIN: Final = 100
_SPEED_MIN: Final = 0.25
_AUDIO_BYTES_PER_S_MIN: Final = 750
"""Opus at its lowest bit rate."""
_TRANSCRIPT_TOKENS_PER_S: Final = 10
_WAV_HEADER: Final = struct.Struct("<4s4x8s4xHHI6xH")


class Images(ApiAdapter):
    """Adapter for OpenAI's `POST /images/generations` and `/images/edits`."""

    operation = "generate_image"

    def inspect(self, request: ModelRequest) -> None:
        """Bounds the output tokens by the images' number, size and quality."""
        body = request.body
        request.is_media = request.is_batch = True
        request.choices = read_integer(body, "n", maximum=CHOICES_MAX) or 1
        for image in (*as_list(body.get("images")), *as_list(body.get("mask"))):
            add_image(request, as_object(image).get("image_url"))
            request.input_kinds = _IMAGE_INPUT_KINDS
        if body.get("output_format") in ("svg", "gif"):  # A second model, or many frames.
            request.unbounded = f"output_format {body['output_format']!r}"
        request.input_tokens *= request.choices
        if size := _SIZE.fullmatch(as_text(body.get("size"))):
            pixels = max(_SQUARE_PIXELS, int(size[1]) * int(size[2]))
        else:
            pixels = 1536 * 1024 if "gpt-image-1" in request.model else 2048 * 2048
        tokens = _SQUARE_TOKENS.get(as_text(body.get("quality")) or "auto", _OTHER_QUALITY_TOKENS)
        request.output_floor = tokens * pixels // _SQUARE_PIXELS + _IMAGE_TEXT_TOKENS

    def inspect_files(self, request: ModelRequest, files: list[memoryview]) -> None:
        """Counts each image and mask at the most tokens that an image can have."""
        request.input_tokens += IMAGE_TOKENS * len(files) * request.choices
        request.input_kinds = _IMAGE_INPUT_KINDS

    def read_event(self, state: StreamState, event: Json) -> None:
        if as_text(event.get("type")).endswith(".completed"):
            state.response["usage"] = event.get("usage")
            state.finished = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts token usage, including that of the model that writes an SVG file."""
        if (counts := image_counts(response)) is None:
            return None
        usage, svg = Usage([("", counts)]), as_object(response.get("svg_usage"))
        if name := as_text(svg.get("model"))[:NAME_LENGTH_MAX]:
            usage.tool_models.append(name)
            keys = ("input_tokens", "output_tokens")
            usage.passes.append((name, {key: as_count(svg.get(key)) for key in keys}))
        return usage


def image_counts(response: Json) -> dict[str, int] | None:
    """Reads an image model's usage. Output that is not broken down counts as image tokens."""
    counts = read_usage("openai", "images", response) or read_usage("openai", "responses", response)
    if counts is None:
        return None
    images = counts.get("output_tokens", 0) - counts.get("output_text_tokens", 0)
    return {"output_image_tokens": images} | counts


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


class Transcription(ApiAdapter):
    """Adapter for OpenAI's `POST /audio/transcriptions` and `/audio/translations`."""

    operation = "transcribe"

    def inspect(self, request: ModelRequest) -> None:
        """Marks the cost as unbounded until `inspect_files` has seen the audio."""
        request.is_media = request.is_batch = True
        request.input_kinds += ("input_audio_mtok", "audio_hours")
        request.unbounded = "transcription without an uploaded file"

    def inspect_files(self, request: ModelRequest, files: list[memoryview]) -> None:
        """Bounds the tokens by the longest audio that the files can hold."""
        if files:
            request.unbounded = ""
        seconds = sum(map(_longest_duration_s, files))
        request.input_tokens += seconds * AUDIO_TOKENS_PER_S
        request.output_floor = seconds * _TRANSCRIPT_TOKENS_PER_S

    def read_event(self, state: StreamState, event: Json) -> None:
        if event.get("type") == "transcript.text.done":
            state.response["usage"] = as_object(event.get("usage"))
            state.finished = state.complete = True

    def read_usage(self, request: ModelRequest, response: Json) -> Usage | None:
        """Extracts the tokens or the duration. Plain text and subtitles report neither."""
        reported = as_object(response.get("usage"))
        if (counts := read_usage("openai", "responses", response)) is not None:
            text = as_count(as_object(reported.get("input_token_details")).get("text_tokens"))
            return Usage([("", counts | {"input_audio_tokens": counts["input_tokens"] - text})])
        if whole_seconds := as_count(reported.get("prompt_audio_seconds")):
            return _mistral_transcript_usage(reported, whole_seconds)
        seconds = reported.get("seconds", response.get("duration"))
        if not (isinstance(seconds, int | float) and 0 <= seconds <= TOKENS_MAX):
            return None
        # Seconds also count as tokens, which is what a tariff entry has a price for.
        units = ("input_tokens", "audio_seconds", "input_audio_seconds")
        return Usage([("", dict.fromkeys(units, ceil(seconds)))])


def _mistral_transcript_usage(reported: Json, seconds: int) -> Usage:
    """Reads both the duration and the tokens. Only `total_tokens` includes the audio."""
    output_tokens = as_count(reported.get("completion_tokens"))
    counts = {
        "input_tokens": max(0, as_count(reported.get("total_tokens")) - output_tokens),
        "output_tokens": output_tokens,
        "audio_seconds": seconds,
        "input_audio_seconds": seconds,
    }
    return Usage([("", counts)])


def _longest_duration_s(audio: memoryview) -> int:
    """Bounds a file's duration by its size: exactly for PCM, and otherwise at the lowest rate."""
    bytes_per_s = 0
    if len(audio) >= _WAV_HEADER.size:
        riff, wave, codec, channels, rate_hz, bits = _WAV_HEADER.unpack_from(audio)
        if (riff, wave, codec) == (b"RIFF", b"WAVEfmt ", 1):
            bytes_per_s = channels * rate_hz * bits // 8
    return len(audio) // (bytes_per_s or _AUDIO_BYTES_PER_S_MIN) + 1
