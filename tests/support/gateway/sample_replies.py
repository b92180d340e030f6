"""Sample requests and streamed replies, for the tests of transcripts."""

import json

from support.scripted.bedrock import message

EVENTS = {"content-type": "text/event-stream"}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
FUNCTION = {"name": "look_up", "parameters": SCHEMA}
TOOLS = {
    "chat": [{"type": "function", "function": FUNCTION}],
    "responses": [{"type": "function", **FUNCTION}],
    "messages": [{"name": "look_up", "input_schema": SCHEMA}],
    "gemini": [{"functionDeclarations": [FUNCTION]}],
    "interactions": [{"type": "function", **FUNCTION}],
    "ollama": [{"type": "function", "function": FUNCTION}],
}


def sse(*events):
    return [f"data: {json.dumps(event)}\n\n".encode() for event in events]


CONVERSE = [
    message("messageStart", {"role": "assistant", "p": "abc"}),
    message("contentBlockDelta", {"contentBlockIndex": 0, "delta": {"text": "The "}}),
    message("contentBlockDelta", {"contentBlockIndex": 0, "delta": {"text": "Nile."}}),
    message("contentBlockStart", {"contentBlockIndex": 1, "start": {"toolUse": {"name": "f"}}}),
    message("contentBlockDelta", {"contentBlockIndex": 1, "delta": {"toolUse": {"input": '{"a"'}}}),
    message("contentBlockDelta", {"contentBlockIndex": 1, "delta": {"toolUse": {"input": ":1}"}}}),
    message("messageStop", {"stopReason": "tool_use"}),
    message("metadata", {"usage": {"inputTokens": 1, "outputTokens": 2}}),
]
CLAUDE = [
    {"type": "message_start", "message": {"role": "assistant", "content": []}},
    {"type": "content_block_start", "index": 0, "content_block": {"type": "thinking"}},
    {"type": "content_block_delta", "index": 0, "delta": {"thinking": "Long"}},
    {"type": "content_block_delta", "index": 0, "delta": {"thinking": "est?"}},
    {"type": "content_block_delta", "index": 0, "delta": {"signature": "c2ln"}},
    {"type": "ping"},
    {"type": "message_delta", "delta": {"stop_reason": "end_turn"}},
    {"type": "message_stop"},
]
