"""The `image` of a batch in which placeholders choose each task's image."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.escalation import parse_escalation
from maxwell.config.tasks import PLACEHOLDER
from maxwell.errors import ConfigError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.tasks import TaskTemplate

IMAGE_REFERENCE: Final = r"[A-Za-z0-9][A-Za-z0-9._:/@+-]{0,254}"


def varies_by_task(image: str) -> bool:
    return PLACEHOLDER.search(image) is not None


def task_images(
    image: str, tasks: TaskTemplate, escalate: str, rows: Sequence[Sequence[str]]
) -> dict[str, int]:
    """Maps each image that the tasks may use to the number of its first row.

    Raises:
        ConfigError: MX1006 for an unknown column, an empty value or an invalid name.
    """
    names = PLACEHOLDER.findall(image)
    known = [*tasks.columns, *tasks.provided]
    for name in names:
        if name not in known:
            problem = f"image: {{{name}}} is not a column of the tasks"
            raise ConfigError(problem, code="MX1006", hint=choices_hint(name, known))
    templates = [tasks]
    if escalate and any(name not in tasks.columns for name in names):
        steps = range(len(parse_escalation(escalate).values))
        templates = [tasks.for_attempt(escalate, step + 1, step) for step in steps]
    positions = [index for index, column in enumerate(tasks.columns) if column in names]
    images: dict[str, int] = {}
    for number, row in enumerate(rows, start=1):
        for position in positions:
            if row[position] in ("", "null"):
                raise _row_error(number, f"no value for {tasks.columns[position]!r}")
        for template in templates:
            (reference,) = template.fill([image], row)
            if not re.fullmatch(IMAGE_REFERENCE, reference):
                raise invalid_name_error(number, reference)
            images.setdefault(reference, number)
    return images


def invalid_name_error(number: int, reference: str) -> ConfigError:
    return _row_error(number, f"invalid image name {reference[:200]!r}")


def _row_error(number: int, problem: str) -> ConfigError:
    return ConfigError(
        f"image: row {number}: {problem}",
        code="MX1006",
        hint="each task needs a digest or a lowercase name, such as `default`, `agent:v2` or "
        "`docker.io/python:3`",
    )
