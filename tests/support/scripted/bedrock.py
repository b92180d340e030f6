"""A script for Amazon Bedrock that verifies signatures without botocore and keeps an invoice."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import struct
import zlib
from decimal import Decimal
from math import ceil
from urllib.parse import quote, unquote

from support.scripted import Reply, ScriptedProvider

ACCESS_KEY, SECRET, SESSION, TOKEN = "AKIAFAKE", "fake-secret", "fake-session", "fake-bearer"
SONNET = "us.anthropic.claude-sonnet-4-5-20250929-v1:0"
ANSWER = "The Nile."
OUTPUT_TOKENS, OUTPUT_MAX = 1_000, 64_000
RATES = {
    # USD per million tokens: input, output, cache read, 1-hour cache write.
    "us.anthropic.claude-sonnet-4-5": ("3.3", "16.5", "0.33", "6.6"),
    "global.anthropic.claude-sonnet-4-5": ("3", "15", "0.3", "6"),
    "anthropic.claude-sonnet-5": ("2.2", "11", "0.22", "4.4"),
    "openai.gpt-5.4": ("2.75", "16.5", "0.275", "0"),
    "amazon.nova-lite": ("0.06", "0.24", "0.015", "0.06"),
    "amazon.titan-embed-text-v2": ("0.02", "0", "0", "0"),
    "amazon.nova-2-multimodal-embeddings": ("0.135", "0", "0", "0"),
    "cohere.embed-v4": ("0.12", "0", "0", "0"),
    "mistral.mistral-7b": ("0.15", "0.2", "0", "0"),
    "meta.llama3-3-70b": ("0.72", "0.72", "0", "0"),
}
_AUTHORIZATION = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(\w+)/(\S+), SignedHeaders=(\S+), Signature=(\w+)"
)


def message(kind, payload, message_type="event"):
    """Encodes one message of an event stream."""
    fields = {":message-type": message_type, f":{message_type}-type": kind}
    headers = b"".join(
        bytes([len(name)]) + name.encode() + struct.pack(">BH", 7, len(value)) + value.encode()
        for name, value in fields.items()
    )
    body = json.dumps(payload).encode()
    data = struct.pack(">II", len(headers) + len(body) + 16, len(headers))
    data += struct.pack(">I", zlib.crc32(data)) + headers + body
    return data + struct.pack(">I", zlib.crc32(data))


def chunk(event):
    return message("chunk", {"bytes": base64.b64encode(json.dumps(event).encode()).decode()})


class Bedrock(ScriptedProvider):
    def __init__(self):
        super().__init__()
        self.invoice = []
        """The cost of each call in micro-dollars."""
        self.requests = []
        self.marked_cache = None

    def environ(self, *, has_token=False):
        keys = {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_SESSION_TOKEN": SESSION,
        }
        return ({"AWS_BEARER_TOKEN_BEDROCK": TOKEN} if has_token else keys) | {
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL_BEDROCK_RUNTIME": self.url,
            "ANTHROPIC_BEDROCK_MANTLE_BASE_URL": f"{self.url}/mantle",
            "AWS_BEDROCK_BASE_URL": f"{self.url}/mantle/v1",
        }

    def answer(self, seen):
        data = seen.body
        if (region := _signed_region(seen)) is None:
            return _reply({"__type": "InvalidSignatureException", "message": "no"}, 403)
        body = seen.json
        if seen.target.startswith("/mantle/"):
            model, operation = body["model"], seen.target.rpartition("/")[2]
        else:
            _, _, model, operation = map(unquote, seen.target.split("/"))
        if operation == "count_tokens":
            return _reply({"input_tokens": len(data) // 4})
        self.requests.append((region, model, operation, str(seen.headers)))
        if operation == "count-tokens":
            return _reply({"inputTokens": len(data) // 4})
        limit = body.get("inferenceConfig", {}).get("maxTokens") or body.get("max_tokens")
        model_max = 10_000 if "nova" in model else OUTPUT_MAX
        if (limit or 0) > model_max:
            text = f"The maximum tokens you requested exceeds the model limit of {model_max}."
            return _reply({"__type": "ValidationException", "message": text}, 400)
        output = 0 if "embed" in model else min(limit or OUTPUT_TOKENS, OUTPUT_TOKENS)
        cached = (40, 20) if b'"ttl"' in data else (0, 0)
        counts = (len(data) // 4, output, *cached)
        rates = next(rates for name, rates in RATES.items() if name in model)
        if self.marked_cache:
            plain, read, written = self.marked_cache.use(model, body)
            counts = (plain, output, read, written)
            rates = (*rates[:3], Decimal(rates[0]) * Decimal("1.25"))
        self.invoice.append(ceil(sum(Decimal(r) * n for r, n in zip(rates, counts, strict=True))))
        is_stream = operation.endswith("stream")
        if b"FAIL" in data:
            error = message("modelStreamErrorException", {"message": "broken"}, "exception")
            return _reply([error])
        if "titan-embed" in model:
            return _reply({"embedding": [0.5], "inputTextTokenCount": counts[0]})
        if "embed" in model:
            return _reply({"embeddings": [[0.5]]}, counts=counts[:1])
        if "mistral" in model:
            return _reply({"outputs": [{"text": ANSWER}]}, counts=counts)
        if operation.startswith("converse"):
            ttl = "5m" if self.marked_cache else "1h"
            return _reply(_converse(counts, is_stream, message, ttl))
        if operation == "completions":
            usage = {"prompt_tokens": counts[0], "completion_tokens": output}
            return _reply({"choices": [{"message": {"content": ANSWER}}], "usage": usage})
        if "nova" in model:
            return _reply(_converse(counts, is_stream, lambda kind, x: chunk({kind: x})))
        if "anthropic" in model:
            reply = _anthropic(counts, is_stream)
            return _reply(reply | {"model": model} if operation == "messages" else reply)
        usage = {"prompt_token_count": counts[0], "generation_token_count": output}
        return _reply({"generation": ANSWER, **usage})


def _reply(value, status=200, counts=()):
    headers = {
        f"X-Amzn-Bedrock-{name}-Token-Count": str(count)
        for name, count in zip(("Input", "Output"), counts, strict=False)
    }
    if isinstance(value, list):
        headers["content-type"] = "application/vnd.amazon.eventstream"
        value = b"".join(value)
    return Reply(value, status, headers)


def _signed_region(seen):
    """Returns the region of a valid signature, `token` for a valid token, or None."""
    authorization = seen.headers.get("authorization", "")
    if authorization == f"Bearer {TOKEN}":
        return "token"
    service = "bedrock-mantle" if seen.target.startswith("/mantle/") else "bedrock"
    match = _AUTHORIZATION.fullmatch(authorization)
    if match is None or match[1] != ACCESS_KEY or not match[2].endswith(f"/{service}/aws4_request"):
        return None
    names = match[3].split(";")
    required = {"host", *(name for name in seen.headers if name.startswith("x-amz-"))}
    if seen.headers.get("x-amz-security-token") != SESSION or not required <= set(names):
        return None
    headers = "".join(f"{name}:{seen.headers.get(name)}\n" for name in names)
    canonical = ["POST", quote(seen.target), "", headers, match[3], _sha256(seen.body)]
    digest = _sha256("\n".join(canonical).encode())
    text = "\n".join(["AWS4-HMAC-SHA256", seen.headers["x-amz-date"], match[2], digest])
    key = f"AWS4{SECRET}".encode()
    for part in (*match[2].split("/"), text):
        key = hmac.digest(key, part.encode(), "sha256")
    return match[2].split("/")[1] if key.hex() == match[4] else None


def _sha256(data):
    return hashlib.sha256(data).hexdigest()


def _converse(counts, is_stream, encode, ttl="1h"):
    names = ("inputTokens", "outputTokens", "cacheReadInputTokens", "cacheWriteInputTokens")
    usage = dict(zip(names, counts, strict=True)) | {"totalTokens": sum(counts)}
    usage["cacheDetails"] = [{"ttl": ttl, "inputTokens": counts[3]}]
    stop = {"stopReason": "end_turn" if counts[1] == OUTPUT_TOKENS else "max_tokens"}
    if not is_stream:
        reply = {"role": "assistant", "content": [{"text": ANSWER}]}
        return {"output": {"message": reply}, "usage": usage, **stop}
    return [
        encode("messageStart", {"role": "assistant"}),
        encode("contentBlockDelta", {"contentBlockIndex": 0, "delta": {"text": ANSWER}}),
        encode("messageStop", stop),
        encode("metadata", {"usage": usage, "metrics": {"latencyMs": 1}}),
    ]


def _anthropic(counts, is_stream):
    names = ("input", "output", "cache_read_input", "cache_creation_input")
    usage = {f"{name}_tokens": count for name, count in zip(names, counts, strict=True)}
    text = {"type": "text", "text": ANSWER}
    reply = {"id": "m", "type": "message", "role": "assistant", "model": "claude-sonnet-4-5"}
    if not is_stream:
        return reply | {"content": [text], "stop_reason": "end_turn", "usage": usage}
    metrics = {"inputTokenCount": counts[0], "outputTokenCount": counts[1]}
    start = reply | {"content": [], "usage": usage | {"output_tokens": 1}}
    end = {"delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": counts[1]}}
    events = [
        {"type": "message_start", "message": start},
        {"type": "content_block_start", "index": 0, "content_block": text},
        {"type": "message_delta", **end},
        {"type": "message_stop", "amazon-bedrock-invocationMetrics": metrics},
    ]
    return [chunk(event) for event in events]
