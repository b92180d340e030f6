"""Refuses the uses of `--pick` and `--pick-margin` that make no sense."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.config.variants import varied_names
from maxwell.errors import ConfigError
from maxwell.records.pick import VARIANTS_MAX

if TYPE_CHECKING:
    from maxwell.config.variants import Vary

NO_PICK: Final = "none"
_CHOICES: Final = ("best", "cheapest", NO_PICK)
_POINTS_MAX: Final = 100


def check_pick_values(pick: object, margin: object) -> None:
    """Raises `ConfigError` (MX1006) for an unknown goal, or a margin that is no positive number."""
    if pick is not None and pick not in _CHOICES:
        found = str(pick)[:80]
        raise ConfigError(f"pick: expected best, cheapest or none, found {found!r}", code="MX1006")
    if margin is None:
        return
    if isinstance(margin, bool) or not isinstance(margin, int | float) or not 0 < margin < math.inf:
        raise ConfigError(
            f"pick_margin: expected a number above 0, found {str(margin)[:80]!r}",
            code="MX1006",
            hint="give points of the share solved, such as 3, or a difference of grades",
        )


def check_pick(
    goal: str | None, margin: float | None, vary: Vary, *, escalates: bool, has_threshold: bool
) -> None:
    """Raises `ConfigError` (MX1009) if a goal or a margin conflicts with a batch's settings."""
    if margin is not None and goal != "cheapest":
        raise _conflict("pick_margin: requires --pick cheapest")
    if goal in (None, NO_PICK):
        return
    if not varied_names(vary):
        hint = "list the variants to pick from, as in --tasks FILE --vary model=a,b,c"
        raise _conflict("pick: requires --vary", hint)
    count = math.prod(len(set(vary[name])) for name in varied_names(vary))
    if not 2 <= count <= VARIANTS_MAX:
        raise _conflict(f"pick: requires 2 to {VARIANTS_MAX:,} variants, but --vary has {count:,}")
    if escalates:
        hint = "to pick one of the steps, list them in --vary instead"
        raise _conflict("pick: cannot be used with --escalate", hint)
    if has_threshold:
        raise threshold_conflict()


def check_margin_unit(goal: str | None, margin: float | None, *, has_grades: bool | None) -> None:
    """Raises `ConfigError` if grades lack a margin, or a share has an impossible one.

    `has_grades` is None for a judge function, which may yet return some.
    """
    if goal != "cheapest":
        return
    if has_grades and margin is None:
        raise _conflict(
            "pick: cheapest needs --pick-margin in a batch with grades",
            "give the loss of mean grade that you accept, such as --pick-margin 0.5",
        )
    if has_grades is False and margin is not None and margin >= _POINTS_MAX:
        raise ConfigError(
            f"pick_margin: expected under {_POINTS_MAX} points, found {margin:g}", code="MX1006"
        )


def threshold_conflict(hint: str = "omit one of them") -> ConfigError:
    """Returns the error for `--solved-min` in a batch that picks."""
    return _conflict(
        "solved_min: --solved-min cannot be used with --pick, which leaves the table partial", hint
    )


def _conflict(text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(text, code="MX1009", hint=hint)
