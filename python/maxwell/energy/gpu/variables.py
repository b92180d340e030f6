"""The environment variables through which a command finds its GPUs."""

from __future__ import annotations

from typing import Final

GPUS_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
HELD_GPUS_VARIABLE: Final = "MAXWELL_GPUS"
"""Holds the UUIDs of the command's cards, so that a nested run does not wait for them."""
