"""A script that reports the same usage as when the runs of earlier releases were recorded."""

import json

from support.scripted import Reply, ScriptedProvider

USAGE = {
    "completions": {
        "prompt_tokens": 1000,
        "completion_tokens": 100,
        "prompt_tokens_details": {"cached_tokens": 400},
    },
    "responses": {
        "input_tokens": 1000,
        "output_tokens": 100,
        "input_tokens_details": {"cached_tokens": 400},
    },
    "messages": {"input_tokens": 600, "output_tokens": 100, "cache_read_input_tokens": 400},
    "embeddings": {"prompt_tokens": 1000, "total_tokens": 1000},
}
GEMINI = {
    "candidates": [{"finishReason": "STOP"}],
    "usageMetadata": {"promptTokenCount": 1000, "candidatesTokenCount": 100},
}
OLLAMA = {"done": True, "done_reason": "stop", "prompt_eval_count": 1000, "eval_count": 100}


class ReleasedUsage(ScriptedProvider):
    def answer(self, seen):
        if ":generateContent" in seen.path:
            return Reply(GEMINI)
        if seen.path.startswith("/api/"):
            return Reply(OLLAMA)
        if usage := USAGE.get(seen.path.rpartition("/")[2]):
            return Reply({"id": "1", "model": seen.json.get("model"), "usage": usage})
        return Reply({"data": [], "input_tokens": max(1000, len(json.dumps(seen.json)) // 5)})
