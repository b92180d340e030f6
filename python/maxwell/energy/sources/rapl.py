"""Sums RAPL counters into the machine's energy without double counting.

RAPL zones overlap in ways that only their readings reveal. Some CPUs (Zen and Zen 2 EPYC and
Threadripper) expose the same counter once per die, so CPU packages with matching values are counted
once. If the values later diverge, the energy omitted during the current hour is added back. Older
energy is not, because distinct processors would not match for longer, and a driver may split a
shared counter.

`psys` covers packages, DRAM and the board, but is stuck or partial on some boards. Each one-second
window uses the larger of `psys` and the package sum. If all counters are stuck, as in some virtual
machines, the reading is a gap.

RAPL excludes the power supply and disks. Vendors publish no error bound; we assume ±10 %, though
Intel's energy filtering (with SGX) can make it far worse. Since 2020 only root can read `energy_uj`
(CVE-2020-8694).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

import msgspec

from maxwell.energy.counter_gaps import HOUR_NS
from maxwell.energy.sources.counter_delta import Sample, delta
from maxwell.energy.sources.rapl_zones import Zone, find_zones
from maxwell.errors import EnergyError

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.energy.host_paths import HostPaths

RAPL_INTERVAL_PPM: Final = 100_000
"""Assumed RAPL uncertainty of ±10 %; vendors publish no error bound."""
TICK_NS: Final = 2_000_000
"""Maximum lag of a counter, which updates about once per millisecond."""
STUCK_TIMEOUT_NS: Final = 50_000_000
"""Counters that do not advance for 50 ticks are considered stuck."""
WINDOW_NS: Final = 1_000_000_000
"""Window for comparing `psys` with the packages: 1,000 ticks."""

_Scope: TypeAlias = Literal["psys", "package"]
_SCOPES: Final[tuple[_Scope, ...]] = ("psys", "package")


class RaplReading(msgspec.Struct, frozen=True):
    """The machine's energy since the last reading. If it is unknown, `gaps` lists the reasons."""

    energy_uj: int | None
    gaps: tuple[str, ...] = ()


class _Counter:
    """Tracks the last sample and accumulated energy of one RAPL zone."""

    def __init__(self, zone: Zone) -> None:
        self.zone = zone
        self.scope: _Scope = "psys" if zone.kind == "psys" else "package"
        self.owner = zone.domain.partition("/")[0]
        self.last: Sample | None = None
        self.window_uj = 0
        self.past_uj = 0
        """Energy in this hour's completed windows that were metered by package counters."""

    def record_sample(self, sample: Sample | None, late_ns: int) -> str | None:
        """Records a sample; returns the gap reason if the delta is unknown."""
        previous, self.last = self.last, sample
        if previous is None or sample is None:
            return "unreadable"
        step = delta(previous, sample, power_max_mw=self.zone.power_max_mw, late_ns=late_ns)
        self.window_uj += step.energy_uj or 0
        return step.reason

    def mirrors(self, other: _Counter, late_ns: int) -> bool:
        """Whether this zone and `other` appear to expose the same hardware counter.

        The two latest readings must differ by no more than the energy that this zone could use in
        `late_ns`.
        """
        if self.last is None or other.last is None or self.zone.kind != other.zone.kind:
            return False
        difference = abs(self.last.counter_uj - other.last.counter_uj)
        modulus = self.zone.modulus_uj
        if modulus is not None and modulus == other.zone.modulus_uj:
            difference = min(difference, abs(modulus - difference))
        return difference * 1_000_000 <= self.zone.power_max_mw * late_ns


class RaplSource:
    """Reads the machine's total energy from its RAPL counters.

    Raises:
        EnergyError: MX1402 if no counter is readable.
    """

    def __init__(self, host: HostPaths, clock_ns: Callable[[], int]) -> None:
        self._host = host
        self._clock_ns = clock_ns
        self._counters = [_Counter(zone) for zone in find_zones(host)]
        if all(counter.zone.kind == "dram" for counter in self._counters):
            raise EnergyError(
                f"no readable RAPL counter under {host.powercap}",
                code="MX1402",
                hint="run as root on bare metal to measure energy, or use the modelled estimate",
            )
        self._duplicates: set[str] = set()
        self._last_change_ns = self._window_ns = self._hour_ns = clock_ns()
        self._reported_uj = 0
        self._scope: _Scope | None = None
        samples, late_ns = self._samples()
        for counter, sample in zip(self._counters, samples, strict=True):
            counter.last = sample
            if self._is_duplicate(counter, late_ns):
                self._duplicates.add(counter.owner)

    @property
    def zones(self) -> tuple[Zone, ...]:
        """The non-overlapping zones currently summed to give the machine's energy."""
        scope: _Scope = self._scope or next(
            c.scope for c in self._counters_in("psys") or self._counters_in("package")
        )
        return tuple(counter.zone for counter in self._counters_in(scope))

    def read(self) -> RaplReading:
        """Returns the energy since the last call (or since construction)."""
        samples, late_ns = self._samples()
        now_ns = self._clock_ns()
        gaps: dict[_Scope, list[str]] = {"psys": [], "package": []}
        for counter, sample in zip(self._counters, samples, strict=True):
            reason = counter.record_sample(sample, late_ns)
            if reason is not None and counter.owner not in self._duplicates:
                gaps[counter.scope].append(f"{counter.zone.domain}: {reason}")
        usable: list[_Scope] = [
            cover for cover in _SCOPES if self._counters_in(cover) and not gaps[cover]
        ]
        if not usable or (self._scope and gaps[self._scope]):
            self._open_window(now_ns)
            self._scope = None
            return RaplReading(None, tuple(gaps["psys"] + gaps["package"]))
        backfill_uj = self._split_duplicates(late_ns)
        drawn_uj = {cover: sum(c.window_uj for c in self._counters_in(cover)) for cover in usable}
        cover: _Scope = max(usable, key=lambda cover: drawn_uj[cover])
        energy_uj = drawn_uj[cover] - self._reported_uj + backfill_uj
        assert energy_uj >= 0, "BUG: cumulative energy decreased within a window"
        self._reported_uj = drawn_uj[cover]
        if energy_uj:
            self._scope, self._last_change_ns = cover, now_ns
        elif now_ns - self._last_change_ns >= STUCK_TIMEOUT_NS:
            return RaplReading(None, tuple(f"{zone.domain}: still" for zone in self.zones))
        if now_ns - self._window_ns >= WINDOW_NS:
            self._open_window(now_ns)
        return RaplReading(energy_uj)

    def _counters_in(self, scope: _Scope) -> list[_Counter]:
        return [c for c in self._counters if c.scope == scope and c.owner not in self._duplicates]

    def _open_window(self, now_ns: int) -> None:
        if now_ns - self._hour_ns >= HOUR_NS:
            self._hour_ns = now_ns
            for counter in self._counters:
                counter.past_uj = 0
        for counter in self._counters:
            if self._scope == "package":
                counter.past_uj += counter.window_uj
            counter.window_uj = 0
        self._reported_uj, self._window_ns = 0, now_ns

    def _is_duplicate(self, counter: _Counter, late_ns: int) -> bool:
        """Whether `counter` reports the same hardware counter as an earlier CPU package."""
        if counter.zone.kind == "dram":
            return False
        earlier = self._counters[: self._counters.index(counter)]
        return any(
            counter.mirrors(other, late_ns)
            for other in earlier
            if other.owner not in self._duplicates
        )

    def _split_duplicates(self, late_ns: int) -> int:
        """Resumes counting CPU packages that looked like duplicates but now report other values.

        Returns the energy, in µJ, that earlier readings omitted for those packages.
        """
        backfill_uj = 0
        if any(counter.last is None for counter in self._counters):
            return backfill_uj
        for counter in self._counters:
            if counter.zone.domain in self._duplicates and not self._is_duplicate(counter, late_ns):
                self._duplicates.remove(counter.owner)
                backfill_uj += sum(c.past_uj for c in self._counters if c.owner == counter.owner)
        return backfill_uj

    def _samples(self) -> tuple[list[Sample | None], int]:
        """Returns one sample per counter (None if unreadable) and their maximum time skew in ns."""
        start_ns, boot_id = self._clock_ns(), self._host.boot_id()
        values = [counter.zone.read() for counter in self._counters]
        samples = [
            None
            if value is None
            else Sample(
                domain=counter.zone.domain,
                time_ns=start_ns,
                boot_id=boot_id,
                counter_uj=value,
                modulus_uj=counter.zone.modulus_uj,
            )
            for counter, value in zip(self._counters, values, strict=True)
        ]
        return samples, TICK_NS + self._clock_ns() - start_ns
