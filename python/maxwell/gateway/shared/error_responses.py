"""Errors that the gateway returns itself, in each provider's error format."""

from __future__ import annotations

from typing import Final

import msgspec

from maxwell.gateway.shared.providers import ANTHROPIC, BEDROCK, GEMINI, OLLAMA, OPENAI

_INVALID: Final = "invalid_request_error"
_QUOTA: Final = "insufficient_quota"
_KINDS: Final[dict[str, tuple[int, str, str | None, str, str]]] = {
    # kind: HTTP status, OpenAI type and code, Anthropic type, Gemini status
    "purse": (402, _QUOTA, _QUOTA, "billing_error", "FAILED_PRECONDITION"),
    "conversation": (400, _INVALID, "conversation_blocked", _INVALID, "FAILED_PRECONDITION"),
    "request": (400, _INVALID, None, _INVALID, "INVALID_ARGUMENT"),
    "key": (401, _INVALID, "invalid_api_key", "authentication_error", "UNAUTHENTICATED"),
    "unknown": (404, _INVALID, "unknown_url", "not_found_error", "NOT_FOUND"),
    "size": (413, _INVALID, "request_too_large", "request_too_large", "INVALID_ARGUMENT"),
    "model": (404, _INVALID, "model_not_found", "not_found_error", "NOT_FOUND"),
    "length": (400, _INVALID, "context_length_exceeded", _INVALID, "INVALID_ARGUMENT"),
    "upgrade": (426, _INVALID, None, _INVALID, "UNIMPLEMENTED"),  # Codex then uses HTTP at once.
    "busy": (429, "requests", "rate_limit_exceeded", "rate_limit_error", "RESOURCE_EXHAUSTED"),
    "failed": (500, "server_error", None, "api_error", "INTERNAL"),
    "unreachable": (502, "server_error", None, "api_error", "UNAVAILABLE"),
    "silent": (504, "server_error", "timeout", "timeout_error", "DEADLINE_EXCEEDED"),
}
_AWS_EXCEPTIONS: Final = {
    401: "AccessDeniedException",
    402: "ServiceQuotaExceededException",
    404: "ResourceNotFoundException",
    429: "ThrottlingException",
    500: "InternalServerException",
    502: "ServiceUnavailableException",
    504: "ModelTimeoutException",
}
"""Bedrock's exception for each HTTP status, other than `ValidationException`."""
_TOO_LONG: Final = "; its input is too long to continue under that limit"
_CONVERSATION_ENDINGS: Final = {
    ANTHROPIC: _TOO_LONG,
    BEDROCK: _TOO_LONG,
    GEMINI: "; its size exceeds the limit",
}
"""Inspect ends only the sample for a 400 with these words, or with "blocked" in OpenAI's format.
Any other error fails the whole evaluation.
"""


class Refusal(Exception):
    """An error that the gateway returns to the client instead of a provider's response.

    Args:
        kind: a key of `_KINDS`.
        message: what failed, and how to fix it.
        is_recorded: whether the call had started, so that it is already on the bill.
    """

    def __init__(self, kind: str, message: str, *, is_recorded: bool = False) -> None:
        super().__init__(message)
        self.kind = kind
        self.message = message
        self.is_recorded = is_recorded
        self.retry_after_ms = 0

    def __reduce__(self) -> tuple[object, ...]:
        return Refusal, (self.kind, self.message), self.__dict__

    @property
    def status(self) -> int:
        return _KINDS[self.kind][0]

    @property
    def may_retry(self) -> bool:
        """Whether a retry could succeed."""
        return self.kind in {"busy", "unreachable", "silent"}

    def body(self, protocol: str) -> bytes:
        """Encodes the error as JSON in the format of the given provider API."""
        status, openai_type, code, anthropic_type, gemini_status = _KINDS[self.kind]
        message = self.message
        if self.kind == "conversation":
            ending = _CONVERSATION_ENDINGS.get(protocol, "")
            message = f"Maxwell blocked this conversation: {message}{ending}"
        text = {"message": message}
        bodies = {
            OPENAI: {"error": {**text, "type": openai_type, "param": None, "code": code}},
            ANTHROPIC: {
                "type": "error",
                "error": {"type": anthropic_type, **text},
                "request_id": None,
            },
            BEDROCK: {"__type": _AWS_EXCEPTIONS.get(status, "ValidationException"), **text},
            GEMINI: {"error": {"code": status, **text, "status": gemini_status}},
            OLLAMA: {"error": message},
        }
        return msgspec.json.encode(bodies[protocol])

    def stream_event(self, protocol: str) -> bytes:
        """Encodes the error as an event of a response stream that has already started."""
        if protocol == OLLAMA:
            return self.body(protocol) + b"\n"
        name = b"event: error\n" if protocol == ANTHROPIC else b""
        return name + b"data: " + self.body(protocol) + b"\n\n"
