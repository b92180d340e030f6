"""Derives from a stream event the form of the events that only continue its text.

A template is fixed literals with gaps between them: `t` for generated text, `p` for other strings
and `n` for numbers. The native code forwards the events that match it without decoding them.
"""

from __future__ import annotations

import re
from typing import Final

from maxwell._native import EventTemplate
from maxwell.gateway.worker.pricing.output_estimate import STRING_CONTENT, TEXT_KEYS

_EVENT_BYTES_MAX: Final = 4_096
_GAP: Final = re.compile(
    rb'"(?:%b)": ?"(?P<t>%b)"|"(?:obfuscation|p|created_at|event_id)": ?"(?P<p>%b)"'
    rb'|"(?:sequence_number|created)": ?(?P<n>\d+)' % (TEXT_KEYS, STRING_CONTENT, STRING_CONTENT)
)
"""Matches text, and the padding, times, IDs and counters that no adapter reads."""


def template_of(event: bytes, forwarded: bytes, text_bytes: int) -> EventTemplate | None:
    """Returns the template of an event, unless more of it than `_GAP` allows counts as text.

    Args:
        forwarded: what the client got for the event.
        text_bytes: the size of the text that `OutputEstimate` found in it.
    """
    if len(event) > _EVENT_BYTES_MAX:
        return None
    literals, gaps = split_event(event)
    replacements, forwarded_gaps = literals, gaps
    if forwarded != event:
        replacements, forwarded_gaps = split_event(forwarded)
    if gaps != forwarded_gaps:
        return None
    template = EventTemplate(literals, replacements, gaps)
    return template if template.match_run(event)[:2] == (len(event), text_bytes) else None


def split_event(event: bytes) -> tuple[list[bytes], str]:
    """Returns an event's literals, and the kinds of the gaps between them."""
    literals, gaps, start = list[bytes](), "", 0
    for match in _GAP.finditer(event):
        kind = match.lastgroup or ""
        literals.append(event[start : match.start(kind)])
        gaps, start = gaps + kind, match.end(kind)
    return [*literals, event[start:]], gaps
