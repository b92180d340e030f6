"""Parses `[[model]]` tables, which declare ONNX networks and transformers."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.proof_reward_options import BATCH_MAX
from maxwell.config.schema import ModelConfig
from maxwell.proofs.profiles import SECURITY_LEVELS

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_ONNX_KEYS: Final = ("onnx", "calibration", "batch_max")


def read_model(table: Table) -> ModelConfig:
    """Parses one `[[model]]` table.

    Raises:
        ConfigError: MX1003 to MX1006, or MX1009 for keys that do not apply to a transformer.
    """
    name = table.name()
    onnx, digest = table.text("onnx", default=""), table.text("digest", default="").lower()
    source = table.text("source", default="")
    if not (onnx or source or digest):
        table.report_error(
            None,
            f"model {name!r} requires onnx, source or digest",
            code="MX1003",
            hint='set onnx to a file such as "digits.onnx", source to a transformer such as '
            '"hf:openai-community/gpt2", or digest to a registered model',
        )
    for key in _ONNX_KEYS:
        if source and table.has(key):
            table.reject(
                key,
                "cannot be combined with source",
                code="MX1009",
                hint=f"remove {key}, which applies only to ONNX models",
            )
    if digest and not _DIGEST.fullmatch(digest):
        table.reject(
            "digest",
            f"invalid digest {digest[:80]!r}",
            hint="use the 64 hexadecimal digits printed by `maxwell model register`",
        )
    security = table.integer(
        "security",
        default=ModelConfig(name=name).security,
        minimum=min(SECURITY_LEVELS),
        maximum=max(SECURITY_LEVELS),
    )
    if security not in SECURITY_LEVELS:
        table.reject(
            "security",
            f"unsupported level of {security} bits",
            hint=f"use {' or '.join(map(str, SECURITY_LEVELS))}",
        )
    return ModelConfig(
        name=name,
        onnx=onnx,
        source=source,
        digest=digest,
        calibration=table.text("calibration", default=""),
        batch_max=table.integer(
            "batch_max", default=ModelConfig(name=name).batch_max, minimum=1, maximum=BATCH_MAX
        ),
        hiding=table.boolean("hiding", default=False),
        security=security,
    )
