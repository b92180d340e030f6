"""Parses `--escalate NAME=VALUE,…`."""

from __future__ import annotations

from typing import Final, NamedTuple

from maxwell.errors import ConfigError

ATTEMPT: Final = "attempt"
"""The placeholder for the number of a task's attempt."""
STEPS_MAX: Final = 16
"""A step is one value. There are few, because every job rewrites the totals of all steps."""
NAME_LENGTH_MAX: Final = 64
VALUE_LENGTH_MAX: Final = 256


class Escalation(NamedTuple):
    """A placeholder, and its value in each step."""

    name: str
    values: tuple[str, ...]


def parse_escalation(text: object) -> Escalation:
    """Parses the option, or raises `ConfigError` (MX1006).

    >>> parse_escalation("model=mini, mini,large")
    Escalation(name='model', values=('mini', 'mini', 'large'))
    """
    name, _, rest = (text if isinstance(text, str) else "").partition("=")
    values = tuple(value.strip() for value in rest.split(","))
    if not (name.replace("-", "_").isidentifier() and all(values) and rest.isprintable()):
        problem = f"expected NAME=VALUE,VALUE,…, found {str(text)[:80]!r}"
    elif name.lower() == ATTEMPT:
        problem = f"the name {name!r} is reserved for the number of the attempt"
    elif len(values) > STEPS_MAX:
        problem = f"expected at most {STEPS_MAX} values, found {len(values):,}"
    elif len(name) > NAME_LENGTH_MAX or max(map(len, values)) > VALUE_LENGTH_MAX:
        problem = (
            f"a name is limited to {NAME_LENGTH_MAX} characters, a value to {VALUE_LENGTH_MAX}"
        )
    else:
        return Escalation(name, values)
    hint = "list the values from cheap to expensive, as in model=mini,mini,large"
    raise ConfigError(f"escalate: {problem}", code="MX1006", hint=hint)
