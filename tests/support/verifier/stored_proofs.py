"""The proofs that a release stored."""

from __future__ import annotations

from pathlib import Path

STORED = Path(__file__).resolve().parents[2] / "released/aac8372/proofs"
