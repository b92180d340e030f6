"""Builds and parses small fleet files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from maxwell.config import FleetConfig, parse_fleet


@pytest.fixture
def base(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path


def process(**keys: object) -> dict[str, object]:
    return {"name": "p", "module": "x.wasm", **keys}


def parse(base: Path, **tables: Any) -> FleetConfig:
    data: dict[str, Any] = {"process": [process()], **tables}
    return parse_fleet(data, base, cpus=2)
