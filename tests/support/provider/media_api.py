"""OpenAI's image and speech APIs."""

from __future__ import annotations

from openai import types

from support.provider.billing import Usage
from support.provider.openai_api import error_body
from support.provider.request import Request, Stream, build, data_event, named_events

__all__ = ["AUDIO", "ROUTES", "error_body"]

AUDIO = [b"ID3\xff\xfb\n\n", b"\x00\x80data: {}\r\r"]
IMAGE_TOKENS = {
    "low": {"1024x1024": 272, "1024x1536": 408, "1536x1024": 400},
    "medium": {"1024x1024": 1_056, "1024x1536": 1_584, "1536x1024": 1_568},
    "high": {"1024x1024": 4_160, "1024x1536": 6_240, "1536x1024": 6_208},
}


def generate_image(request: Request) -> dict | Stream:
    body, count = request.body, request.body.get("n", 1)
    settings = {"quality": body.get("quality", "high"), "size": body.get("size", "1024x1536")}
    tokens = IMAGE_TOKENS[settings["quality"]][settings["size"]] * count
    usage = Usage(body["model"], request.input_tokens("prompt"), tokens)
    request.bill(usage)
    counts = {
        "input_tokens": usage.input_tokens,
        "input_tokens_details": {"text_tokens": usage.input_tokens, "image_tokens": 0},
        "output_tokens": tokens,
        "total_tokens": usage.total_tokens,
    }
    image = {"b64_json": "aGVyb24="}
    if not body.get("stream"):
        return build(types.ImagesResponse, created=1, data=[image] * count, usage=counts)
    settings |= image | {"background": "opaque", "output_format": "png", "created_at": 1}
    kind = "image_generation.completed"
    return named_events([build(types.ImageGenCompletedEvent, type=kind, usage=counts, **settings)])


def speak(request: Request) -> Stream:
    model, text = request.body["model"], request.body["input"]
    if model == "tts-1":
        request.bill(Usage(model, len(text)))
        return Stream(AUDIO, "audio/mpeg")
    usage = Usage(model, request.input_tokens("input", "instructions"), len(text) * 3 // 2)
    has_events = request.body.get("stream_format") == "sse"
    request.bill(usage, reported=has_events)
    if not has_events:
        return Stream(AUDIO, "audio/mpeg")
    counts = {"input_tokens": usage.input_tokens, "output_tokens": usage.output_tokens}
    events = [
        {"type": "speech.audio.delta", "audio": "SUQz"},
        {"type": "speech.audio.done", "usage": counts | {"total_tokens": usage.total_tokens}},
    ]
    return Stream([*map(data_event, events), "data: [DONE]\n\n"])


ROUTES = {"/images/generations": generate_image, "/audio/speech": speak}
