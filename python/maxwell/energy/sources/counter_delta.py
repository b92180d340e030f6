"""Computes the energy between two counter samples, detecting wraparound and resets.

A counter may decrease because it wrapped, or because a resume, driver reload or reboot reset it.
Treating a reset as a wrap would overbill by up to the counter's range (262 kJ on common servers),
so a wrap is accepted only if it is the only plausible explanation. An unknown delta is recorded as
a gap and estimated by the energy model.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

type GapReason = Literal["reboot", "clock", "gap", "reset", "implausible"]
"""Why a delta is unknown, in order: a reboot; a stalled or reversed clock; an interval long enough
to hide a wrap; a decrease that one wrap cannot explain; more energy than the domain can draw.
"""

COUNTER_UJ_MAX: Final = 2**63
"""Values at or above this are sentinels, observed in the counters of virtual machines."""


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One reading of a counter."""

    domain: str
    time_ns: int
    """Monotonic clock."""
    boot_id: str
    counter_uj: int
    modulus_uj: int | None
    """The value at which the counter wraps around, or None if it never wraps."""


class Delta(msgspec.Struct, frozen=True):
    """Energy between two samples in µJ, or None and the reason why it is unknown."""

    energy_uj: int | None
    reason: GapReason | None = None
    wrapped: bool = False


def delta(previous: Sample, current: Sample, *, power_max_mw: int, late_ns: int = 0) -> Delta:
    """Returns the exact energy between two samples of a domain, or the reason it is unknown.

    Args:
        power_max_mw: maximum plausible power of the domain.
        late_ns: maximum counter update lag. The result may include energy used up to this long
            before the `previous` sample.
    """
    assert previous.domain == current.domain
    assert power_max_mw > 0
    if previous.boot_id != current.boot_id:
        return Delta(None, "reboot")
    elapsed_ns = current.time_ns - previous.time_ns
    if elapsed_ns <= 0:
        return Delta(None, "clock")
    if max(previous.counter_uj, current.counter_uj) >= COUNTER_UJ_MAX:
        return Delta(None, "implausible")
    # One milliwatt for one nanosecond is one picojoule; rounded up.
    drawn_uj_max = -(-power_max_mw * (elapsed_ns + late_ns) // 1_000_000)
    modulus = current.modulus_uj
    if modulus is not None and drawn_uj_max >= modulus:
        return Delta(None, "gap")
    energy = current.counter_uj - previous.counter_uj
    wrapped = energy < 0
    if wrapped:
        # Accept a wrap only if less than half the range could have been consumed.
        if modulus is None or previous.counter_uj > modulus or 2 * drawn_uj_max >= modulus:
            return Delta(None, "reset")
        energy += modulus
    if energy > drawn_uj_max:
        return Delta(None, "reset" if wrapped else "implausible")
    assert energy >= 0
    return Delta(energy, wrapped=wrapped)
