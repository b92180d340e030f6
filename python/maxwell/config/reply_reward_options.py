"""Parses the options of `proof` rewards that pay for a language model's replies to prompts.

Tiers T3 and T4 prove every reply. At T2, a job commits to its reply, and only a random share of
replies is *audited*, or must be proved. The job risks a *stake* on each, so that cheating loses.
"""

from __future__ import annotations

from decimal import Decimal, InvalidOperation
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.proof_reward_options import (
    ROUNDS_MAX,
    integer_option,
    invalid_option,
    read_expiry_ns,
    text_option,
    unknown_option,
)
from maxwell.errors import ConfigError
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX
from maxwell.units import NS_PER_S, PPM, format_energy, parse_energy_uj

if TYPE_CHECKING:
    from collections.abc import Mapping

STAKE_CREDITS_MAX: Final = 1 << 60
"""Leaves room for sums of stakes in the 64-bit counters of a process."""
_EXPIRES_NS: Final = 600 * NS_PER_S
_MAX_TOKENS_DEFAULT: Final = 64
_AUDIT_KEYS: Final = ("audit_probability", "stake")
_KEYS: Final = ("model", "prompts", "max_tokens", "chat", "tier", "rounds", "expires", *_AUDIT_KEYS)
_TIER_HINT: Final = 'use "T3" or "T4" to prove every reply, or "T2" to audit a random fraction'
_UNSUPPORTED_KEYS: Final = (
    (
        ("layer", "segment"),
        "per-layer sampling is not supported",
        'use tier = "T2" with audit_probability, which proves a random fraction of whole replies',
    ),
    (
        ("temperature", "top_p", "top_k"),
        "proofs of non-greedy decoding are not supported",
        "remove the option; replies always use the most likely token",
    ),
    (
        ("hide_",),
        "hidden prompts are not supported",
        "remove the option; both the sponsor and the agent know the prompt",
    ),
    (
        ("embed",),
        "rewards for embeddings are not supported",
        "use `maxwell prove` to prove an embedding",
    ),
)
"""Parts of option names that ask for an unsupported feature, with the message and the hint."""


class ReplyOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a reward that pays for replies."""

    model: str
    """Name of a `[[model]]`."""
    prompts: str
    """Path of the text or JSON Lines file, relative to the fleet file."""
    max_tokens: int
    """Limit on a reply's length, unless its line in the file has one."""
    chat: bool
    """Whether a plain prompt is sent as a user message, through the model's chat template."""
    tier: str
    rounds: int
    expires_ns: int
    """Time allowed for both the reply and its proof."""
    audit_probability_ppm: int
    """Probability that a committed reply must be proved."""
    stake_credits: int
    """Credits locked while a committed reply awaits its proof; 0 unless the tier is T2."""


def pays_for_replies(options: Mapping[str, object]) -> bool:
    """Returns whether a `proof` reward pays for replies instead of an ONNX model's outputs."""
    return "prompts" in options


def minimum_stake_credits(gain_credits: int, probability_ppm: int) -> int:
    """Returns the smallest stake above `gain × (1/p − 1)`, at which cheating loses on average.

    >>> minimum_stake_credits(100, 250_000)
    301
    """
    return gain_credits * (PPM - probability_ppm) // probability_ppm + 1


def parse_replies(options: Mapping[str, object], *, pays_credits: int, what: str) -> ReplyOptions:
    """Parses a reward that pays `pays_credits` per reply. `what` prefixes error messages.

    Raises:
        ConfigError: MX1001 for an unknown option, MX1012 for an invalid or unsupported one, MX1005
            or MX1006 for an invalid quantity, MX1756 if the stake is too low.
    """
    for key in options:
        _check_key(key, what)
    if not pays_credits:
        raise ConfigError(
            f"{what}: a multiple of the measured cost cannot price replies",
            code="MX1012",
            hint='set the price of one reply, such as pays = "200 J"',
        )
    tier = options.get("tier", "T3")
    if tier in ("T0", "T1"):
        raise ConfigError(
            f"{what}: tier {tier} is not supported for transformers", code="MX1012", hint=_TIER_HINT
        )
    if tier not in ("T2", "T3", "T4"):
        raise invalid_option(what, "tier", tier, _TIER_HINT)
    probability_ppm, stake_credits = PPM, 0
    if tier == "T2":
        probability_ppm = _probability_ppm(options.get("audit_probability"), what)
        stake_credits = _stake_credits(options.get("stake"), pays_credits, probability_ppm, what)
    elif key := next((key for key in _AUDIT_KEYS if key in options), None):
        raise ConfigError(
            f"{what}: {key} does not apply at tier {tier}, which proves every reply",
            code="MX1012",
            hint=f'set tier = "T2", or remove {key}',
        )
    chat = options.get("chat", True)
    if not isinstance(chat, bool):
        raise invalid_option(what, "chat", chat, "use true or false")
    return ReplyOptions(
        model=text_option(options, "model", "specify the name of a [[model]]", what),
        prompts=text_option(options, "prompts", 'specify a file, such as "prompts.txt"', what),
        max_tokens=integer_option(
            options, "max_tokens", _MAX_TOKENS_DEFAULT, CONTEXT_LENGTH_MAX, what
        ),
        chat=chat,
        tier=str(tier),
        rounds=integer_option(options, "rounds", 1, ROUNDS_MAX, what),
        expires_ns=read_expiry_ns(options, _EXPIRES_NS, what),
        audit_probability_ppm=probability_ppm,
        stake_credits=stake_credits,
    )


def _check_key(key: str, what: str) -> None:
    if key in _KEYS:
        return
    for words, message, hint in _UNSUPPORTED_KEYS:
        if any(word in key for word in words):
            raise ConfigError(f"{what}: option {key!r}: {message}", code="MX1012", hint=hint)
    if key in ("inputs", "array", "batch"):
        raise ConfigError(
            f"{what}: {key} cannot be combined with prompts",
            code="MX1012",
            hint=f"remove {key}, which applies only to ONNX models",
        )
    raise unknown_option(what, key, _KEYS)


def _probability_ppm(value: object, what: str) -> int:
    hint = "use a number from 0.000001 to 1 with at most six decimals, such as 0.1"
    if value is None:
        raise ConfigError(f"{what}: tier T2 requires audit_probability", code="MX1012", hint=hint)
    try:
        # The daemon stores options as JSON, in which a TOML float becomes a string.
        probability = Decimal(str(value))
        if 0 < probability <= 1 and probability == round(probability, 6):
            return int(probability * PPM)
    except InvalidOperation:
        pass
    raise invalid_option(what, "audit_probability", value, hint)


def _stake_credits(value: object, pays_credits: int, probability_ppm: int, what: str) -> int:
    minimum = minimum_stake_credits(pays_credits, probability_ppm)
    if value is not None and (not isinstance(value, str | int) or isinstance(value, bool)):
        raise invalid_option(what, "stake", value, 'use an amount such as stake = "50 J"')
    stake = minimum if value is None else parse_energy_uj(value, what=f"{what}: stake")
    if stake < minimum:
        raise ConfigError(
            f"{what}: a stake of {format_energy(stake)} does not deter cheating; it must exceed "
            f"pays × (1/audit_probability − 1) = {format_energy(minimum - 1)}",
            code="MX1756",
            hint="raise stake or audit_probability, or omit stake to use the minimum",
        )
    if stake > STAKE_CREDITS_MAX:
        raise ConfigError(
            f"{what}: the stake exceeds {format_energy(STAKE_CREDITS_MAX)}",
            code="MX1756",
            hint="lower stake or pays, or raise audit_probability",
        )
    return stake
