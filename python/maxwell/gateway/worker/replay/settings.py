"""Reduces the fields of a request to those that its program chose, and that bear on the reply."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_list, as_object, as_text, is_list

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.records.model_bill import RequestChange

_LABELS: Final = frozenset({
    "client_metadata", "metadata", "prompt_cache_key", "requestMetadata", "safety_identifier",
    "session_id", "user",
})  # fmt: skip
"""These name a session or a user, and the model does not see them."""
_SETTING_GROUPS: Final = frozenset({
    "generationConfig", "generation_config", "inferenceConfig", "options", "serviceTier",
    "stream_options", "textGenerationConfig",
})  # fmt: skip
"""The gateway may create these. Another empty object may switch something on, such as a search."""
_TURN_LABEL: Final = "internal_chat_message_metadata_passthrough"
_RANDOM_ID: Final = re.compile(r"[a-z]++_[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Codex gives both of these to its messages."""
_CHANGES_MAX: Final = 32
_STEPS_MAX: Final = 8
"""Both exceed what the gateway records, and bound the work that a shared copy can cause."""


def program_fields(body: Json, changes: Sequence[RequestChange]) -> Json:
    """Returns a copy of a request without labels, as it was before the gateway made `changes`.

    A change does not say whether its field was null or missing, nor whether the object around it
    existed, so no request keeps either. Cache markers stay, since no match depends on them.
    """
    undone = [change for change in changes if change.kind != "cache_marker"][:_CHANGES_MAX]
    for change in reversed(undone):
        steps = change.field.split(".", _STEPS_MAX)
        body = as_object(_with_field(body, steps, change.requested))
    fields = {key: _without_nulls(value) for key, value in body.items() if key not in _LABELS}
    return {
        key: value
        for key, value in fields.items()
        if value is not None and (value != {} or key not in _SETTING_GROUPS)
    }


def without_labels(message: object) -> object:
    """Returns a message without the fields that only name it or its turn."""
    if not (fields := as_object(message)):
        return message
    is_reference = fields.keys() <= {"id", "type"}
    is_named = not is_reference and _RANDOM_ID.fullmatch(as_text(fields.get("id")))
    labels = (_TURN_LABEL, "id") if is_named else (_TURN_LABEL,)
    return {key: value for key, value in fields.items() if key not in labels}


def _with_field(parent: object, steps: Sequence[str], value: object) -> object:
    if not steps:
        return value
    step, rest = steps[0], steps[1:]
    if is_list(parent):
        return [
            _with_field(item, rest, value) if str(index) == step else item
            for index, item in enumerate(as_list(parent))
        ]
    fields = as_object(parent).copy()
    fields[step] = _with_field(fields.get(step), rest, value)
    if fields[step] is None:
        del fields[step]
    return fields


def _without_nulls(value: object) -> object:
    if fields := as_object(value):
        return {key: item for key, item in fields.items() if item is not None}
    return value
