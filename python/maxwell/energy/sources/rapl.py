"""Sums RAPL counters into the machine's energy without double counting.

A *zone* is the counter of a CPU package, its DRAM or the whole platform (`psys`). Zones overlap in
ways that only their readings reveal. Some CPUs (Zen and Zen 2 EPYC and Threadripper) expose the
same counter once per die, so CPU packages with matching values are counted once. If the values
later diverge, the energy omitted during the current hour is added back. Older energy is not,
because distinct processors would not match for longer, and a driver may split a shared counter.

`psys` covers packages, DRAM and the board, but is stuck or partial on some boards. Each one-second
window uses the largest of the package sum and the `psys` zones, which are never added up. A sum
that lacks an unreadable or stuck socket is not used: without a working `psys`, it is a gap.

RAPL excludes the power supply and disks. Vendors publish no error bound; we assume ±10 %, though
Intel's energy filtering (with SGX) can make it far worse. Since 2020 only root can read `energy_uj`
(CVE-2020-8694).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.counter_gaps import HOUR_NS
from maxwell.energy.sources.counter_delta import Sample, delta
from maxwell.energy.sources.rapl_zones import Zone, expected_zones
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

_PACKAGES: Final = "packages"
"""The scope of package and DRAM zones. A scope is a set of zones that covers the machine once."""
_FAULTS: Final = {"unreadable": "is unreadable", "still": "is not advancing"}


class RaplReading(msgspec.Struct, frozen=True):
    """The machine's energy since the last reading. If it is unknown, `gaps` lists the reasons."""

    energy_uj: int | None
    gaps: tuple[str, ...] = ()

    @property
    def is_stalled(self) -> bool:
        """Whether the gap is due to a counter that is not advancing."""
        return any(gap.endswith(": still") for gap in self.gaps)


class _Counter:
    """Tracks the last sample and accumulated energy of one RAPL zone."""

    def __init__(self, zone: Zone, now_ns: int) -> None:
        self.zone = zone
        self.scope = zone.domain if zone.kind == "psys" else _PACKAGES
        self.owner = zone.domain.partition("/")[0]  # A DRAM zone's package, or else itself.
        self.last: Sample | None = None
        self.changed_ns = self._opened_ns = now_ns
        self.gap: str | None = None
        """The reason why the latest delta is unknown."""
        self.window_uj = 0  # Energy in the current one-second window.
        self.past_uj = 0
        """This hour's energy in windows metered by packages; added back for a false duplicate."""

    def record_sample(self, sample: Sample | None, late_ns: int) -> None:
        """Adds the energy since the previous sample, or sets `gap`."""
        previous, self.last = self.last, sample
        if previous is None or sample is None:
            self.gap = "unreadable"
            return
        step = delta(previous, sample, power_max_mw=self.zone.power_max_mw, late_ns=late_ns)
        self.window_uj += step.energy_uj or 0
        self.gap = step.reason
        if sample.counter_uj != previous.counter_uj:
            self.changed_ns = sample.time_ns
        elif sample.time_ns - self.changed_ns >= STUCK_TIMEOUT_NS:
            self.gap = self.gap or "still"

    @property
    def is_faulty(self) -> bool:
        """Whether the zone invalidates a sum. A DRAM zone that never advanced is unimplemented."""
        is_unimplemented = self.zone.kind == "dram" and self.changed_ns == self._opened_ns
        return self.gap is not None and not (self.gap == "still" and is_unimplemented)

    @property
    def has_advanced(self) -> bool:
        """Whether the latest sample is valid and differs from the previous one."""
        return self.gap is None and self.last is not None and self.last.time_ns == self.changed_ns

    def mirrors(self, other: _Counter, late_ns: int) -> bool:
        """Whether this zone and `other` appear to expose the same hardware counter.

        The two latest readings must differ by no more than the energy that this zone could use in
        `late_ns`.
        """
        if self.last is None or other.last is None:
            return False
        difference = abs(self.last.counter_uj - other.last.counter_uj)
        modulus = self.zone.modulus_uj
        if modulus is not None and modulus == other.zone.modulus_uj:
            difference = min(difference, abs(modulus - difference))
        return difference * 1_000_000 <= self.zone.power_max_mw * late_ns


class RaplSource:
    """Reads the machine's total energy from its RAPL counters.

    `read` sums each scope over the current window, and returns what the largest sum adds to the
    energy already reported. If the packages reach 10 J, and then `psys` 14 J, two reads return 10 J
    and 4 J. A gap starts a new window. `late_ns` is how far apart two zones' samples may be.

    Raises:
        EnergyError: MX1402 if no counter is readable.
    """

    def __init__(self, host: HostPaths, clock_ns: Callable[[], int]) -> None:
        self._host = host
        self._clock_ns = clock_ns
        self._window_ns = self._hour_ns = now_ns = clock_ns()
        self._counters = [_Counter(zone, now_ns) for zone in expected_zones(host)]
        samples, late_ns = self._samples()
        for counter, sample in zip(self._counters, samples, strict=True):
            counter.last = sample
        scopes = {c.scope for c in self._counters if c.last is not None and c.zone.kind != "dram"}
        if not scopes:
            raise EnergyError(
                f"no readable RAPL counter under {host.powercap}",
                code="MX1402",
                hint="run as root on bare metal to measure energy, or use the modelled estimate",
            )
        self._scopes = sorted(scopes, key=lambda scope: (scope == _PACKAGES, scope))
        self._packages = [c for c in self._counters if c.zone.kind == "package"]
        self._duplicates: set[str] = set()  # The packages left out because they mirror another.
        self._reported_uj = 0
        """The part of the current window's energy that `read` has already returned."""
        self._scope: str | None = None
        """The scope that last supplied energy; None at the start and after a gap."""
        self._find_duplicates(late_ns)

    @property
    def zones(self) -> tuple[Zone, ...]:
        """The readable, non-overlapping zones currently summed to give the machine's energy."""
        counters = self._counters_in(self._scope or self._scopes[0])
        return tuple(counter.zone for counter in counters if counter.last is not None)

    @property
    def faults(self) -> tuple[str, ...]:
        """A phrase for each zone that was unreadable or stuck at the last reading.

        `psys` is listed only on a machine without package zones, because it is often stuck.
        """
        return tuple(
            f"{counter.zone.domain} {_FAULTS[counter.gap]}"
            for counter in (self._counters_in(_PACKAGES) if self._packages else self._counters)
            if counter.is_faulty and counter.gap in _FAULTS
        )

    @property
    def is_lagging(self) -> bool:
        """Whether the sum lacks a package that has fallen behind but is not yet deemed stuck."""
        if self._scope != _PACKAGES:
            return False
        packages = [c for c in self._packages if c.owner not in self._duplicates]
        latest_ns = max(c.changed_ns for c in packages)
        return any(not c.has_advanced and latest_ns - c.changed_ns > TICK_NS for c in packages)

    def read(self) -> RaplReading:
        """Returns the energy since the last call (or since construction)."""
        samples, late_ns = self._samples()
        now_ns = self._clock_ns()
        had_gap = any(counter.gap for counter in self._packages)
        for counter, sample in zip(self._counters, samples, strict=True):
            counter.record_sample(sample, late_ns)
        backfill_uj = self._split_duplicates(late_ns)
        if had_gap and self._scope != _PACKAGES:
            self._find_duplicates(late_ns)  # A die that has recovered may share a counter.
        drawn_uj = {s: sum(c.window_uj for c in self._counters_in(s)) for s in self._scopes}
        usable = [s for s in self._scopes if not any(c.is_faulty for c in self._counters_in(s))]
        scope = max(usable, key=lambda scope: drawn_uj[scope], default=None)
        # A scope that reads less than another one, even an incomplete one, is itself partial.
        if scope is None or drawn_uj[scope] < max(drawn_uj.values()):
            self._scope = None
            self._open_window(now_ns)
            counters = (c for s in self._scopes for c in self._counters_in(s))
            return RaplReading(None, tuple(f"{c.zone.domain}: {c.gap}" for c in counters if c.gap))
        energy_uj = drawn_uj[scope] - self._reported_uj + backfill_uj
        assert energy_uj >= 0, "BUG: cumulative energy decreased within a window"
        self._reported_uj = drawn_uj[scope]
        if energy_uj:
            self._scope = scope
        if now_ns - self._window_ns >= WINDOW_NS:
            self._open_window(now_ns)
        return RaplReading(energy_uj)

    def _counters_in(self, scope: str) -> list[_Counter]:
        return [c for c in self._counters if c.scope == scope and c.owner not in self._duplicates]

    def _open_window(self, now_ns: int) -> None:
        if now_ns - self._hour_ns >= HOUR_NS:
            self._hour_ns = now_ns
            for counter in self._counters:
                counter.past_uj = 0
        for counter in self._counters:
            if self._scope == _PACKAGES:
                counter.past_uj += counter.window_uj
            counter.window_uj = 0
        self._reported_uj, self._window_ns = 0, now_ns

    def _find_duplicates(self, late_ns: int) -> None:
        for counter in self._packages:
            if counter.gap != "still" and self._is_duplicate(counter, late_ns):
                self._duplicates.add(counter.owner)

    def _is_duplicate(self, counter: _Counter, late_ns: int) -> bool:
        """Whether `counter` reports the same hardware counter as an earlier CPU package."""
        earlier = self._packages[: self._packages.index(counter)]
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
        if any(c.last is None for c in self._counters_in(_PACKAGES)):
            return backfill_uj
        for counter in self._packages:
            if counter.last is None or counter.owner not in self._duplicates:
                continue
            if not self._is_duplicate(counter, late_ns):
                self._duplicates.remove(counter.owner)
                backfill_uj += sum(c.past_uj for c in self._counters if c.owner == counter.owner)
        # A counter that differs because it stopped or was reset proves nothing about the past.
        return backfill_uj if all(c.has_advanced for c in self._packages) else 0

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
