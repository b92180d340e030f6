"""OpenAI's chat, responses and embeddings APIs, also served for Azure, OpenRouter and Ollama."""

from __future__ import annotations

import json
import re
from dataclasses import replace

from openai import types
from openai.types import responses
from openai.types.chat import ChatCompletion, ChatCompletionChunk

from support.provider.billing import MODELS, Usage, canonical_name
from support.provider.request import (
    ANSWER,
    PIECES,
    ApiError,
    Request,
    Stream,
    build,
    count_tokens,
    data_event,
    named_events,
)

SEARCH_RESULT = "High tide is at noon."
EMBEDDING_INPUT_TOKENS_MAX = 8_192
EMBEDDING_REQUEST_TOKENS_MAX = 300_000
EFFORT_PERCENT = {"low": 20, "medium": 50, "high": 80}


def error_body(error: ApiError) -> dict:
    kind = "server_error" if error.status >= 500 else "invalid_request_error"
    code = {401: "invalid_api_key", 429: "rate_limit_exceeded"}.get(error.status)
    return {"error": build(types.ErrorObject, message=str(error), type=kind, param=None, code=code)}


def chat(request: Request) -> dict | Stream:
    body = request.body
    if body.get("stream_options") and not body.get("stream"):
        raise ApiError(400, "'stream_options' is only allowed when 'stream' is enabled.")
    usage, truncated = request.generate(
        _model(request),
        request.input_tokens("messages", "tools"),
        _chat_maximum(request),
        tier=_tier(request),
    )
    if "search-preview" in usage.model:
        usage = replace(usage, fees_microusd=25_000)
    wants_usage = not body.get("stream") or (body.get("stream_options") or {}).get("include_usage")
    wants_usage = wants_usage or request.service == "openrouter"
    request.bill(usage, truncated=truncated, reported=bool(wants_usage))
    counts = None
    if wants_usage and not request.behavior.omit_usage:
        counts = {
            "prompt_tokens": usage.prompt_tokens,
            "completion_tokens": usage.output_tokens,
            "total_tokens": usage.total_tokens,
            "prompt_tokens_details": {"cached_tokens": usage.cached_tokens},
        }
        if usage.cache_write_5m_tokens:
            counts["prompt_tokens_details"]["cache_write_tokens"] = usage.cache_write_5m_tokens
    message = {"role": "assistant", "content": ANSWER}
    deltas = [message | {"content": ""}, *({"content": piece} for piece in PIECES)]
    if budget := _thinking_budget(request):
        message["reasoning"] = deltas[0]["reasoning"] = f"I may think for {budget} tokens."
    functions = [tool.get("function", {}) for tool in body.get("tools") or []]
    if tool := request.tool_call(functions, '"role": "tool"'):
        function = {"name": tool[0], "arguments": json.dumps(tool[1])}
        call = {"id": f"call_{request.number}", "type": "function", "function": function}
        message |= {"content": None, "tool_calls": [call]}
        deltas = [message | {"tool_calls": [call | {"index": 0}]}]
    end = {"index": 0, "finish_reason": "length" if truncated else "tool_calls" if tool else "stop"}
    base = {"id": f"chatcmpl-{request.number}", "created": 1, "model": usage.model}
    base["service_tier"] = usage.tier
    if not body.get("stream"):
        base["object"] = "chat.completion"
        return build(ChatCompletion, **base, choices=[end | {"message": message}], usage=counts)
    base["object"] = "chat.completion.chunk"
    choices = [{"index": 0, "delta": delta, "finish_reason": None} for delta in deltas]
    choices.append(end | {"delta": {}})
    chunks = [build(ChatCompletionChunk, **base, choices=[choice]) for choice in choices]
    if counts:
        chunks.append(build(ChatCompletionChunk, **base, choices=[], usage=counts))
    return Stream([*map(data_event, chunks), "data: [DONE]\n\n"])


def completions(request: Request) -> dict | Stream:
    body = request.body
    given = body["prompt"]
    prompts = [given] if isinstance(given, str) or isinstance(given[0], int) else given
    maximum = body.get("max_tokens", 16)
    usage, truncated = request.generate(_model(request), count_tokens(prompts), maximum, minimum=0)
    samples = len(prompts) * body.get("best_of", body.get("n", 1))
    usage = replace(usage, output_tokens=usage.output_tokens * samples)
    request.bill(usage, truncated=truncated)
    counts = {"prompt_tokens": usage.prompt_tokens, "completion_tokens": usage.output_tokens}
    counts["total_tokens"] = usage.total_tokens
    base = {"id": "cmpl-1", "object": "text_completion", "created": 1, "model": usage.model}
    choice = {"index": 0, "text": ANSWER, "finish_reason": "length" if truncated else "stop"}
    if not body.get("stream"):
        return build(types.Completion, **base, choices=[choice], usage=counts)
    chunks = [build(types.Completion, **base, choices=[choice])]
    if (body.get("stream_options") or {}).get("include_usage"):
        chunks.append(build(types.Completion, **base, choices=[], usage=counts))
    return Stream([*map(data_event, chunks), "data: [DONE]\n\n"])


def _thinking_budget(request: Request) -> int:
    """OpenRouter turns an effort into a share of Claude's output maximum."""
    if request.service != "openrouter" or "claude" not in _model(request):
        return 0
    effort = request.body.get("reasoning", {}).get("effort")
    maximum = _chat_maximum(request) or MODELS[canonical_name(_model(request))].output_max
    return maximum * EFFORT_PERCENT.get(effort, 0) // 100


def _chat_maximum(request: Request) -> int | None:
    legacy, current = request.body.get("max_tokens"), request.body.get("max_completion_tokens")
    model = _model(request)
    if model.startswith("llama"):  # Ollama ignores max_completion_tokens.
        return legacy
    if legacy is not None and model.startswith(("gpt-5", "o3")):
        raise ApiError(
            400,
            "Unsupported parameter: 'max_tokens' is not supported with this model. "
            "Use 'max_completion_tokens' instead.",
        )
    if legacy is not None and current is not None and model.startswith("gpt"):
        raise ApiError(
            400,
            "Setting 'max_tokens' and 'max_completion_tokens' at the same time is not supported.",
        )
    return legacy if current is None else current


def create_response(request: Request) -> dict | Stream:
    body = request.body
    usage, truncated = request.generate(
        _model(request),
        _response_input_tokens(request),
        body.get("max_output_tokens"),
        minimum=16,
        tier=_tier(request),
    )
    searches = []
    if request.hosted_tool("web_search"):
        usage, count = request.search(usage, body.get("max_tool_calls"))
        call = {"type": "web_search_call", "status": "completed"}
        call["action"] = {"type": "search", "query": "tides"}
        searches = [call | {"id": f"ws_{request.number}_{n}"} for n in range(count)]
    request.bill(usage, truncated=truncated)
    status = "incomplete" if truncated else "completed"
    if tool := request.tool_call(body.get("tools") or [], '"function_call_output"'):
        item = {"type": "function_call", "id": f"fc_{request.number}", "name": tool[0]}
        item |= {"call_id": f"call_{request.number}", "arguments": json.dumps(tool[1])}
        if isinstance(tool[1], str):
            del item["arguments"]
            item |= {"type": "custom_tool_call", "input": tool[1]}
    else:
        item = {"type": "message", "id": f"msg_{request.number}", "role": "assistant"}
        item["content"] = [{"type": "output_text", "text": ANSWER, "annotations": []}]
    conversation = _conversation(request)
    response = build(
        responses.Response,
        id=f"resp_{request.number}",
        object="response",
        created_at=1,
        model=usage.model,
        status=status,
        incomplete_details={"reason": "max_output_tokens"} if truncated else None,
        output=[*searches, item | {"status": status}],
        parallel_tool_calls=True,
        tool_choice="auto",
        tools=[],
        service_tier=usage.tier,
        previous_response_id=body.get("previous_response_id"),
        conversation=conversation and {"id": conversation},
        usage=None if request.behavior.omit_usage else _response_usage(usage),
    )
    if body.get("store") is not False:
        request.stored_tokens[response["id"]] = usage.total_tokens
        request.stored_tokens[item["id"]] = usage.output_tokens
    if conversation:
        request.stored_tokens[conversation] = usage.total_tokens
    return _response_stream(response) if body.get("stream") else response


def _response_usage(usage: Usage) -> dict:
    return {
        "input_tokens": usage.prompt_tokens,
        "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": usage.output_tokens,
        "output_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": usage.total_tokens,
    }


def _response_stream(response: dict) -> Stream:
    events: list[dict] = []

    def emit(kind: str, **fields: object) -> None:
        name = re.sub("[._]", "", kind.replace("output_text", "text").title())
        fields |= {"type": f"response.{kind}", "sequence_number": len(events)}
        events.append(build(getattr(responses, f"Response{name}Event"), **fields))

    item = response["output"][-1]
    position = {"item_id": item["id"], "output_index": 0}
    started = {"status": "in_progress", "output": [], "usage": None, "incomplete_details": None}
    emit("created", response=response | started)
    if item["type"] == "function_call":
        emit("output_item.added", output_index=0, item=item | {"arguments": ""})
        emit("function_call_arguments.delta", **position, delta=item["arguments"])
        emit("function_call_arguments.done", **position, arguments=item["arguments"])
    elif item["type"] == "custom_tool_call":
        emit("output_item.added", output_index=0, item=item | {"input": ""})
    else:
        (part,) = item["content"]
        position["content_index"] = 0
        emit("output_item.added", output_index=0, item=item | {"content": []})
        emit("content_part.added", **position, part=part | {"text": ""})
        for piece in PIECES:
            emit("output_text.delta", **position, delta=piece, logprobs=[])
        emit("output_text.done", **position, text=ANSWER, logprobs=[])
        emit("content_part.done", **position, part=part)
    emit("output_item.done", output_index=0, item=item)
    emit(response["status"], response=response)
    return named_events(events)


def _conversation(request: Request) -> str | None:
    conversation = request.body.get("conversation")
    return conversation["id"] if isinstance(conversation, dict) else conversation


def _response_input_tokens(request: Request) -> int:
    references = [request.body.get("previous_response_id"), _conversation(request)]
    if isinstance(items := request.body.get("input"), list):
        references += [item["id"] for item in items if item.get("type") == "item_reference"]
    stored = sum(request.stored(reference) for reference in references if reference)
    return stored + request.input_tokens("input", "instructions", "tools")


def count_input_tokens(request: Request) -> dict:
    accepted = responses.InputTokenCountParams.__annotations__
    if unknown := request.body.keys() - accepted.keys():
        raise ApiError(400, f"Unknown parameter: '{min(unknown)}'.")
    return build(
        responses.InputTokenCountResponse,
        object="response.input_tokens",
        input_tokens=_response_input_tokens(request),
    )


def create_conversation(request: Request) -> dict:
    identifier = f"conv_{request.number}"
    request.stored_tokens[identifier] = request.input_tokens("items")
    return {"id": identifier, "object": "conversation", "created_at": 1, "metadata": {}}


def embeddings(request: Request) -> dict:
    given = request.body["input"]
    inputs = [given] if isinstance(given, str) or isinstance(given[0], int) else given
    sizes = [count_tokens(text) for text in inputs]
    if max(sizes) > EMBEDDING_INPUT_TOKENS_MAX or sum(sizes) > EMBEDDING_REQUEST_TOKENS_MAX:
        raise ApiError(400, "The input exceeds the maximum number of tokens.")
    usage, _ = request.generate(_model(request), sum(sizes), None)
    request.bill(Usage(usage.model, sum(sizes)))
    vector = {"object": "embedding", "embedding": [0.5, 0.25]}
    reply = build(
        types.CreateEmbeddingResponse,
        object="list",
        model=usage.model,
        data=[vector | {"index": index} for index in range(len(inputs))],
        usage={"prompt_tokens": sum(sizes), "total_tokens": sum(sizes)},
    )
    if request.behavior.omit_usage:
        del reply["usage"]
    return reply


def list_models(request: Request) -> dict:
    common = {"object": "model", "created": 1, "owned_by": "system"}
    return {"object": "list", "data": [build(types.Model, id=name, **common) for name in MODELS]}


def _model(request: Request) -> str:
    """Azure deployments are named after their model."""
    deployment = re.search("/deployments/([^/]+)", request.path)
    return deployment[1] if deployment else request.body["model"]


def _tier(request: Request) -> str:
    tier = request.body.get("service_tier")
    return request.behavior.project_tier if tier in (None, "auto") else tier


def codex_search(request: Request) -> dict:
    request.bill(Usage(request.body["model"], 0, fees_microusd=10_000))
    return {"encrypted_output": "opaque", "output": SEARCH_RESULT}


ROUTES = {
    "/alpha/search": codex_search,
    "/chat/completions": chat,
    "/completions": completions,
    "/responses": create_response,
    "/responses/input_tokens": count_input_tokens,
    "/conversations": create_conversation,
    "/embeddings": embeddings,
    "/models": list_models,
}
