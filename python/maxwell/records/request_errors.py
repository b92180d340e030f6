"""Tells a provider's refusal of a request's content or length from all of its other errors.

An agent and its task decide what a request says. Its settings, such as `temperature`, belong to the
set-up. Providers give both kinds of refusal the status 400, and often the same code.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from maxwell.records.model_bill import error_status

_NOTE: Final = "(content or length)"
_LENGTH: Final = (
    r"context.(?:length|window|size|limit)|is too long|(?:request|payload|image).too.large"
    r"|(?:input|prompt)\b[^.]{0,60}\b(?:exceed|longer than)|maximum prompt length|reduce the length"
    r"|string_above_max_length|too many (?:input tokens|images|total text bytes)"
    r"|`inputs` tokens \+|'(?:messages|input)': array too long"
)
_CONTENT: Final = (
    r"content.?(?:filter|policy|management|exists risk)|invalid_prompt|flagged|prohibited"
    r"|safety system|moderation_blocked|data_?inspection_?failed|(?:cyber|bio)_policy"
    r"|tool_use_failed|json_validate_failed|output_parse_failed|invalid.(?:base64.)?image"
    r"|could not process image|must (?:be|have) non-empty|must contain non-whitespace"
    r"|must be followed by tool messages|without `tool_result` blocks|no tool output found"
    r"|\.tool_calls\[|\.tool_use\.|usage polic"
)
"""Besides what a filter blocks, this has malformed replies, images and conversations."""
_ABOUT_INPUT: Final = re.compile(f"{_LENGTH}|{_CONTENT}", re.IGNORECASE)
_STATUSES: Final = frozenset({None, 400, 403, 422, 500})
"""Those of such refusals, apart from 413. An error in a stream has none."""


def with_subject(error: str, text: str) -> str:
    """Makes an error's status and code say so if its whole `text` is about content or length.

    >>> with_subject("400 invalid_request_error", "prompt is too long: 208310 tokens")
    '400 invalid_request_error (content or length)'
    """
    if error_status(error) in _STATUSES and _ABOUT_INPUT.search(text) and not is_about_input(error):
        return f"{error} {_NOTE}"
    return error


def is_about_input(error: str) -> bool:
    """Returns whether a `ModelBill.error` refuses a request for its content or length.

    >>> [is_about_input(error) for error in ("413", "400 content_filter", "400 unsupported_value")]
    [True, True, False]
    """
    status = error_status(error)
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE or error.endswith(_NOTE):
        return True
    return status in _STATUSES and bool(_ABOUT_INPUT.search(error.rpartition(" ")[2]))
