"""OpenAI's image and speech APIs."""

from __future__ import annotations

from email import message_from_bytes

from openai import types
from openai.types.audio import Transcription

from support.provider.billing import Usage
from support.provider.openai_api import error_body
from support.provider.request import Request, Stream, build, data_event, named_events

__all__ = ["AUDIO", "ROUTES", "error_body", "read_form"]

AUDIO = [b"ID3\xff\xfb\n\n", b"\x00\x80data: {}\r\r"]
IMAGE_TOKENS = {
    "low": {"1024x1024": 272, "1024x1536": 408, "1536x1024": 400},
    "medium": {"1024x1024": 1_056, "1024x1536": 1_584, "1536x1024": 1_568},
    "high": {"1024x1024": 4_160, "1024x1536": 6_240, "1536x1024": 6_208},
}


def read_form(content_type: str, data: bytes) -> dict:
    """Returns a form's fields, with each file's size in place of its content."""
    fields = {}
    for part in message_from_bytes(
        f"Content-Type: {content_type}\r\n\r\n".encode() + data
    ).get_payload():
        content = part.get_payload(decode=True)
        name = part.get_param("name", header="content-disposition")
        fields[name] = len(content) if part.get_filename() else content.decode()
    return fields


def transcribe(request: Request) -> dict | Stream:
    """Every file is 16-bit mono audio at 8 kHz."""
    model, seconds = request.body["model"], request.body["file"] // 16_000
    if model == "whisper-1":
        usage, counts = Usage(model, seconds), {"type": "duration", "seconds": seconds}
    else:
        usage = Usage(model, seconds * 17, seconds * 4)
        counts = {"type": "tokens", "total_tokens": usage.total_tokens}
        counts |= {"input_tokens": usage.input_tokens, "output_tokens": usage.output_tokens}
    request.bill(usage)
    if request.body.get("stream") == "true":
        return Stream([data_event({"type": "transcript.text.done", "text": "Hi", "usage": counts})])
    return build(Transcription, text="Hi", usage=counts)


def generate_image(request: Request) -> dict | Stream:
    body, count = request.body, int(request.body.get("n", 1))
    settings = {"quality": body.get("quality", "high"), "size": body.get("size", "1024x1536")}
    tokens = IMAGE_TOKENS[settings["quality"]][settings["size"]] * count
    # Image input costs 5 USD per million tokens more than text.
    text, pixels = request.input_tokens("prompt"), 6_500 * ("image" in body)
    usage = Usage(body["model"], text + pixels, tokens, fees_microusd=5 * pixels)
    request.bill(usage)
    counts = {
        "input_tokens": usage.input_tokens,
        "input_tokens_details": {"text_tokens": text, "image_tokens": pixels},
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


ROUTES = {
    "/images/generations": generate_image,
    "/images/edits": generate_image,
    "/audio/speech": speak,
    "/audio/transcriptions": transcribe,
}
