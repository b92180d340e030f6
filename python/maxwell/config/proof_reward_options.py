"""Parses the options of `proof` rewards, which pay for verified model inferences.

Options are validated with the fleet file. The input data is loaded when the run starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError, choices_hint
from maxwell.units import parse_duration_ns

if TYPE_CHECKING:
    from collections.abc import Mapping

PROOF_RESOLVER: Final = "proof"
TIERS: Final = ("T0", "T1", "T3", "T4")
"""T0 trusts the node, T1 checks matrix products, T3 needs a proof, and T4 also hides weights."""
BATCH_MAX: Final = 1_024
"""Maximum number of inputs in one inference request from a sponsor or a guest."""
ROUNDS_MAX: Final = 1 << 20
_OPTION_KEYS: Final = ("model", "inputs", "array", "tier", "batch", "rounds", "expires")
_INPUTS_HINT: Final = (
    'specify an input file, such as inputs = "x.npy", or prompts = "prompts.txt" for a transformer'
)
_EXPIRES_NS: Final = 30_000_000_000


class ProofOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a reward that pays for verified inferences."""

    model: str
    """Name of a `[[model]]`."""
    inputs: str
    """Path of the `.npy` or `.npz` inputs, relative to the fleet file. Axis 0 is the batch."""
    array: str = ""
    """Name of the array to read from an `.npz` file."""
    tier: str = "T0"
    batch: int = 1
    """Number of inputs in each inference request (order) that the sponsor issues."""
    rounds: int = 1
    """Number of times each input is requested, with a fresh nonce. Must be 1 at tier T1."""
    expires_ns: int = _EXPIRES_NS
    """Timeout after which an unanswered inference request is reassigned."""


def is_proof(resolver: str) -> bool:
    return resolver == PROOF_RESOLVER


def parse_proof(options: Mapping[str, object], *, what: str) -> ProofOptions:
    """Parses the options of a `proof` reward. `what` prefixes error messages.

    Raises:
        ConfigError: MX1001 for an unknown option, MX1012 for an invalid value, MX1005 or MX1006 for
            an invalid duration.
    """
    if "hide_input" in options:
        raise ConfigError(
            f"{what}: hide_input is not supported, because the sponsor supplies the input",
            code="MX1012",
            hint="remove hide_input; use `maxwell prove --hide-input` to hide an input from "
            "third parties",
        )
    if options.get("tier") == "T2":
        raise ConfigError(
            f"{what}: tier T2 is supported only for the replies of a language model",
            code="MX1012",
            hint="set `prompts` to pay for replies, or use tier T1 or T3 for an ONNX model",
        )
    for key in options:
        if key not in _OPTION_KEYS:
            raise unknown_option(what, key, (*_OPTION_KEYS, "prompts"))
    tier = options.get("tier", "T0")
    if tier not in TIERS:
        raise invalid_option(what, "tier", tier, f"use one of {', '.join(TIERS)}")
    expires_ns = read_expiry_ns(options, _EXPIRES_NS, what)
    rounds = integer_option(options, "rounds", 1, ROUNDS_MAX, what)
    if rounds > 1 and tier == "T1":
        # T1 sums do not depend on the nonce, so later rounds could replay the first.
        raise invalid_option(
            what,
            "rounds",
            rounds,
            "use rounds = 1, or tier T0 or T3; tier T1 cannot detect replayed results",
        )
    return ProofOptions(
        model=text_option(
            options, "model", 'specify the name of a [[model]], such as model = "digits"', what
        ),
        inputs=text_option(options, "inputs", _INPUTS_HINT, what),
        array=text_option(options, "array", "", what) if "array" in options else "",
        tier=str(tier),
        batch=integer_option(options, "batch", 1, BATCH_MAX, what),
        rounds=rounds,
        expires_ns=expires_ns,
    )


def read_expiry_ns(options: Mapping[str, object], default_ns: int, what: str) -> int:
    expires = options.get("expires")
    if expires is None:
        return default_ns
    if not isinstance(expires, str | int | float):
        raise invalid_option(what, "expires", expires, 'use a duration such as expires = "10 s"')
    expires_ns = parse_duration_ns(expires, what=f"{what}: expires")
    if expires_ns < 1_000_000_000:
        hint = 'use at least "1 s", because results are collected once per epoch'
        raise invalid_option(what, "expires", expires, hint)
    return expires_ns


def text_option(options: Mapping[str, object], key: str, hint: str, what: str) -> str:
    value = options.get(key)
    if not isinstance(value, str) or not value or "\0" in value:
        raise ConfigError(f"{what}: option {key!r} is missing", code="MX1012", hint=hint)
    return value


def integer_option(
    options: Mapping[str, object], key: str, default: int, maximum: int, what: str
) -> int:
    value = options.get(key, default)
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= maximum:
        raise invalid_option(what, key, value, f"use an integer from 1 to {maximum:,}")
    return value


def unknown_option(what: str, key: str, known: tuple[str, ...]) -> ConfigError:
    hint = choices_hint(key, known)
    return ConfigError(f"{what}: unknown option {key!r}", code="MX1001", hint=hint)


def invalid_option(what: str, key: str, value: object, hint: str | None) -> ConfigError:
    return ConfigError(
        f"{what}: {key}: invalid value {str(value)[:64]!r}", code="MX1012", hint=hint
    )
