"""Converts IPython's representations of a value to the fields of an E2B result."""

from __future__ import annotations

import base64
import importlib
import json
import sys
from contextlib import suppress
from typing import Any

DATA_CELLS_MAX = 1_000_000
"""A larger DataFrame has no `data`, and a longer list or dictionary no `json`."""
_FIELDS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "text/latex": "latex",
    "application/json": "json",
    "application/javascript": "javascript",
    "e2b/data": "data",
    "e2b/chart": "chart",
}


def result_event(formats: dict[str, object], *, is_main: bool) -> dict[str, object]:
    event: dict[str, object] = {"type": "result", "is_main_result": is_main}
    extra: dict[str, object] = {}
    for media_type, value in formats.items():
        fields = event if media_type in _FIELDS else extra
        fields[_FIELDS.get(media_type, media_type)] = _to_json(value)
    return {**event, "extra": extra}


def extra_formats(value: Any) -> dict[str, object]:  # noqa: ANN401
    """Returns the representations that E2B's clients expect in addition to IPython's."""
    kind: type[object] = value.__class__
    if kind is str:
        return {"text/plain": value}  # without quotes
    # A value that cannot be converted still has its text.
    with suppress(Exception):
        if issubclass(kind, (list, dict)) and len(value) <= DATA_CELLS_MAX:
            return {"application/json": json.loads(json.dumps(value, default=_convert))}
        if _is_loaded_instance(value, "pandas", "DataFrame"):
            if value.size > DATA_CELLS_MAX:
                sys.stderr.write(f"`data` is omitted above {DATA_CELLS_MAX:,} cells\n")
                return {}
            columns = value.astype(object).where(value.notna(), None).items()
            return {"e2b/data": {str(name): column.tolist() for name, column in columns}}
        if _is_loaded_instance(value, "matplotlib.figure", "Figure"):
            return {"e2b/chart": importlib.import_module("e2b_charts").chart_figure_to_dict(value)}
    return {}


def _is_loaded_instance(value: object, module: str, name: str) -> bool:
    """Checks a value's class without importing its module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _to_json(value: object) -> object:
    """Returns a value as strict JSON, in which NaN and the infinities are null."""
    if isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    text = json.dumps(value, default=_convert_or_describe, skipkeys=True)
    return json.loads(text, parse_constant=lambda _: None)


def _convert(value: object) -> object:
    """Converts dates and NumPy's values."""
    for name in ("isoformat", "tolist"):
        if (method := getattr(value, name, None)) is not None:
            return method()
    raise TypeError(f"{type(value).__name__} has no JSON form")


def _convert_or_describe(value: object) -> object:
    try:
        return _convert(value)
    except TypeError:
        return str(value)
