"""Ollama's native API. Replies follow `ollama._types`, which is not a development dependency."""

from __future__ import annotations

import json

from support.provider.request import ANSWER, PIECES, ApiError, Request, Stream


def error_body(error: ApiError) -> dict:
    return {"error": str(error)}


def generate(request: Request) -> dict | Stream:
    body = request.body
    maximum = (body.get("options") or {}).get("num_predict") or -1
    usage, truncated = request.generate(
        body["model"],
        request.input_tokens("messages", "prompt", "system", "tools"),
        # Ollama accepts any value; a negative one means no limit.
        min(maximum, request.behavior.output_tokens) if maximum > 0 else None,
    )
    request.bill(usage, truncated=truncated)
    functions = [tool["function"] for tool in body.get("tools") or []]
    tool = request.tool_call(functions, '"role": "tool"')
    streamed = body.get("stream", True)
    texts = [""] if tool else PIECES if streamed else [ANSWER]
    base = {"model": usage.model, "created_at": "2026-01-01T00:00:00Z", "done": False}
    chunks = [
        base | {"message": {"role": "assistant", "content": text}}
        if request.path.endswith("/chat")
        else base | {"response": text}
        for text in ([*texts, ""] if streamed else texts)
    ]
    if tool:
        chunks[0]["message"]["tool_calls"] = [{"function": {"name": tool[0], "arguments": tool[1]}}]
    chunks[-1] |= {"done": True, "done_reason": "length" if truncated else "stop"}
    if not request.behavior.omit_usage:
        chunks[-1] |= {"prompt_eval_count": usage.prompt_tokens, "eval_count": usage.output_tokens}
    if not streamed:
        return chunks[0]
    return Stream([f"{json.dumps(chunk)}\n" for chunk in chunks], "application/x-ndjson")


def list_models(request: Request) -> dict:
    return {"models": [{"name": "llama3.2:latest", "model": "llama3.2:latest"}]}


ROUTES = {"/chat": generate, "/generate": generate, "/tags": list_models}
