"""Formats metrics in the Prometheus text exposition format."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

Kind = Literal["counter", "gauge"]
HEAT_HELP: Final = {
    "temperature_celsius": "Temperature of the node's hottest component",
    "predicted_celsius": "Temperature predicted 20 seconds ahead, used for pricing",
}
"""Help text for metrics that both runs and heat nodes export."""


def metric_lines(
    name: str, kind: Kind, text: str, samples: Iterable[tuple[Mapping[str, str], str]]
) -> list[str]:
    r"""Formats a metric in the Prometheus text format.

    Args:
        name: metric name, including its unit and `_total` for a counter.
        text: help text without a full stop. Collectors reject conflicting help for one name.
        samples: pairs of labels and value.

    >>> metric_lines("x_watts", "gauge", "Power", [({"part": 'a"b'}, "1.5")])[2]
    'x_watts{part="a\\"b"} 1.5'
    """
    lines = [f"# HELP {name} {_escaped(text)}", f"# TYPE {name} {kind}"]
    for labels, value in samples:
        shown = ",".join(f'{key}="{_quoted(label)}"' for key, label in labels.items())
        lines.append(f"{name}{{{shown}}} {value}" if shown else f"{name} {value}")
    return lines


def histogram_lines(
    name: str, text: str, counts: Mapping[float, int], bounds: Iterable[float], total: str
) -> list[str]:
    """Formats a histogram in the Prometheus text format.

    Args:
        name: metric name, including its unit.
        text: see `metric_lines`.
        counts: number of observations by upper bound.
        bounds: bucket bounds to export; must not change between scrapes.
        total: sum of all observations.

    >>> histogram_lines("x_seconds", "Time", {0.5: 2, 4.0: 1}, (0.5, 1.0), "3.1")[2:4]
    ['x_seconds_bucket{le="0.5"} 2', 'x_seconds_bucket{le="1.0"} 2']
    """
    lines = [f"# HELP {name} {_escaped(text)}", f"# TYPE {name} histogram"]
    for bound in bounds:
        count = sum(number for upper, number in counts.items() if upper <= bound)
        lines.append(f'{name}_bucket{{le="{bound}"}} {count}')
    count = sum(counts.values())
    return [
        *lines,
        f'{name}_bucket{{le="+Inf"}} {count}',
        f"{name}_sum {total}",
        f"{name}_count {count}",
    ]


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n")


def _quoted(text: str) -> str:
    return _escaped(text).replace('"', '\\"')
