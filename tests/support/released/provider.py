"""A local model provider with fixed usage."""

import json
from http.server import BaseHTTPRequestHandler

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


class Provider(BaseHTTPRequestHandler):
    """Reports the same usage as when the stored runs were recorded."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        usage = USAGE.get(self.path.partition("?")[0].rpartition("/")[2])
        counted = {"data": [], "input_tokens": max(1000, len(json.dumps(request)) // 5)}
        answer = {"id": "1", "model": request.get("model"), "usage": usage} if usage else counted
        if ":generateContent" in self.path:
            answer = GEMINI
        elif self.path.startswith("/api/"):
            answer = OLLAMA
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST

    def log_message(self, *_):
        pass
