"""The linear energy model that converts resource usage to integer picojoules.

A slice's energy is ``α·fuel + β·ns + γ·bytes + δ·calls`` plus one context switch. Coefficients are
non-negative integers. The kernel carries sub-microjoule remainders in the process's balance, so
rounding neither adds nor loses energy. Since 1 mW × 1 ns = 1 pJ, a 5 W core has β = 5,000 pJ/ns.

**Without a sensor**, the model takes the power of a busy core from `maxwell.energy.core_power`,
assumes 1 W of idle power per worker process (cell), and reports `provenance = "modelled"`. Even a
fitted model reports an uncertainty of at least ±20 %.

**CPU time does not distinguish instruction types.** If energy is modelled as power times CPU time,
a least-squares fit always returns β = core power and α = γ = δ = 0. Separating α from β requires
RAPL counters; see `maxwell.energy.calibrate`.

**Deterministic mode** must not depend on the machine, so it folds β into α at a fixed 50 fuel/ns
(20 ps per fuel). A plain Wasm operator costs 8 fuel and a folded operator costs 2; the sample
kernels were measured at 26 to 110 fuel/ns.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.energy.core_power import MODELLED_INTERVAL_PPM, CorePower, default_core_power
from maxwell.errors import EnergyError

Provenance = Literal["wall", "silicon", "host", "modelled", "simulated"]
"""Source of an energy value, in order: a power supply meter, a processor counter, the VM's host, a
model of this machine, or a machine-independent simulation.
"""

CORE_POWER_MW_DEFAULT: Final = 5_000
"""Power of a busy core where it must not depend on the machine, as in deterministic mode."""
IDLE_POWER_PER_CELL_MW_DEFAULT: Final = 1_000
SWITCH_NS_DEFAULT: Final = 1_000
"""Default time for a context switch into and out of a Wasm module."""

PICOSECONDS_PER_FUEL_DETERMINISTIC: Final = 20
"""Assumed speed in deterministic mode: 50 fuel per nanosecond."""

INTERVAL_PPM_MIN: Final = 200_000
"""±20 %: minimum uncertainty of any model, however good its fit."""

POWER_MW_MAX: Final = 10_000_000
"""10 kW per node; larger values are assumed to be unit errors."""


class EnergyBasis(msgspec.Struct, frozen=True, kw_only=True):
    """How one process's energy was determined."""

    provenance: Provenance
    interval_ppm: int
    """Relative half-width of the uncertainty interval; N million means a factor of N + 1."""
    method: str
    """A phrase for the bill that describes the calculation."""


class EnergyModel(msgspec.Struct, frozen=True, kw_only=True):
    """A node's integer coefficients for converting resource usage to energy; see `slice_pj`."""

    alpha_pj_per_fuel: int
    beta_pj_per_ns: int
    gamma_pj_per_byte: int
    """Energy per byte transferred by a host call."""
    delta_pj_per_call: int
    switch_pj: int
    """Context switch energy, added to each slice."""
    alpha_deterministic_pj_per_fuel: int
    """Energy per unit of Wasm fuel in deterministic mode, including the cost of CPU time."""
    picoseconds_per_fuel: int
    """CPU time per unit of Wasm fuel. It is measured, except in deterministic mode."""
    core_power_mw: int
    """Power of one busy core above idle."""
    idle_power_mw: int
    """Power of the node (all its cells) when nothing runs."""
    relative_interval_ppm: int
    """Relative half-width of the uncertainty interval of this model's estimates."""
    provenance: Provenance
    source: str
    """One-sentence description of the coefficients' origin."""

    def __post_init__(self) -> None:
        """Raises MX1400 if a value is out of range, or both α and β are zero."""
        for name, value in msgspec.structs.asdict(self).items():
            if not isinstance(value, str) and not 0 <= value < 2**53:
                raise EnergyError(f"invalid energy model: {name} out of range: {value}")
        if self.alpha_pj_per_fuel == 0 and self.beta_pj_per_ns == 0:
            raise EnergyError(
                "invalid energy model: the fuel and CPU time coefficients are both zero",
                hint="set core_power above zero",
            )
        if self.core_power_mw > POWER_MW_MAX or self.idle_power_mw > POWER_MW_MAX:
            raise EnergyError(
                f"invalid energy model: power exceeds {POWER_MW_MAX} mW (core "
                f"{self.core_power_mw} mW, idle {self.idle_power_mw} mW)",
                hint="check the units of core_power and idle_power",
            )

    @classmethod
    def deterministic(
        cls,
        core_power_mw: int | None = None,
        idle_power_mw: int | None = None,
        *,
        cells: int = 1,
    ) -> EnergyModel:
        """Returns the machine-independent energy model for deterministic mode.

        Charges only for Wasm fuel and context switches. CPU time, bytes and host calls have no
        separate cost; bytes and calls already consume fuel. One unit of fuel costs 20 ps of a busy
        core: 100 pJ at the default 5 W, or 80 µJ per 800,000-fuel quantum.

        Args:
            core_power_mw: power of a busy core; defaults to 5,000.
            idle_power_mw: idle power of the node; defaults to 1,000 per worker process (cell).

        Raises:
            EnergyError: MX1400 if a power is out of range.
        """
        core = CORE_POWER_MW_DEFAULT if core_power_mw is None else core_power_mw
        idle = IDLE_POWER_PER_CELL_MW_DEFAULT * cells if idle_power_mw is None else idle_power_mw
        alpha = deterministic_pj_per_fuel(core)
        return cls(
            alpha_pj_per_fuel=alpha,
            beta_pj_per_ns=0,
            gamma_pj_per_byte=0,
            delta_pj_per_call=0,
            switch_pj=core * SWITCH_NS_DEFAULT,
            alpha_deterministic_pj_per_fuel=alpha,
            picoseconds_per_fuel=PICOSECONDS_PER_FUEL_DETERMINISTIC,
            core_power_mw=core,
            idle_power_mw=idle,
            relative_interval_ppm=MODELLED_INTERVAL_PPM,
            provenance="simulated",
            source=(
                f"deterministic mode: {core} mW per busy core at a constant "
                f"{PICOSECONDS_PER_FUEL_DETERMINISTIC} ps per fuel, on no machine in particular"
            ),
        )

    @classmethod
    def modelled(
        cls,
        core_power_mw: int | None = None,
        idle_power_mw: int | None = None,
        *,
        cells: int = 1,
        switch_ns: int = SWITCH_NS_DEFAULT,
        picoseconds_per_fuel: int = PICOSECONDS_PER_FUEL_DETERMINISTIC,
    ) -> EnergyModel:
        """Returns the energy model for a machine without sensors: core power times CPU time.

        Args:
            core_power_mw: power of a busy core above idle; defaults to `default_core_power`.
            idle_power_mw: idle power of the node; defaults to 1,000 per worker process (cell).
            switch_ns: measured context switch time.
            picoseconds_per_fuel: measured time per unit of fuel.

        Raises:
            EnergyError: MX1400 if a value is out of range.
        """
        if core_power_mw is None:
            power = default_core_power()
        else:
            power = CorePower(core_power_mw, MODELLED_INTERVAL_PPM, "given")
        core, origin = power.power_mw, power.description
        idle = IDLE_POWER_PER_CELL_MW_DEFAULT * cells if idle_power_mw is None else idle_power_mw
        return cls(
            alpha_pj_per_fuel=0,
            beta_pj_per_ns=core,
            gamma_pj_per_byte=0,
            delta_pj_per_call=0,
            switch_pj=core * switch_ns,
            alpha_deterministic_pj_per_fuel=deterministic_pj_per_fuel(core),
            picoseconds_per_fuel=picoseconds_per_fuel,
            core_power_mw=core,
            idle_power_mw=idle,
            relative_interval_ppm=power.interval_ppm,
            provenance="modelled",
            source=(
                f"no energy counter readable: {core} mW per busy core ({origin}) times CPU time, "
                f"{idle} mW idle"
            ),
        )

    @property
    def tariff(self) -> str:
        """The coefficients that determine charges, used as the cache key for past measurements.

        Models with equal tariffs charge the same for the same work. Idle power, the uncertainty
        interval and the source description are excluded.
        """
        return (
            f"alpha={self.alpha_pj_per_fuel} beta={self.beta_pj_per_ns} "
            f"gamma={self.gamma_pj_per_byte} delta={self.delta_pj_per_call} "
            f"switch={self.switch_pj}"
        )

    def slice_pj(self, *, fuel: int, ns: int, bytes_: int = 0, calls: int = 0) -> int:
        """Returns the exact energy of one slice in picojoules, including its context switch."""
        assert min(fuel, ns, bytes_, calls) >= 0
        return (
            self.alpha_pj_per_fuel * fuel
            + self.beta_pj_per_ns * ns
            + self.gamma_pj_per_byte * bytes_
            + self.delta_pj_per_call * calls
            + self.switch_pj
        )

    def cpu_energy_uj(self, cpu_ns: int) -> int:
        """Converts CPU time spent outside workloads' time slices to µJ, rounded down."""
        assert cpu_ns >= 0
        return self.core_power_mw * cpu_ns // 1_000_000

    def interval_uj(self, energy_uj: int) -> int:
        """Returns the uncertainty (±) of an energy value in µJ, rounded up."""
        return -(-abs(energy_uj) * self.relative_interval_ppm // 1_000_000)


def deterministic_pj_per_fuel(core_power_mw: int) -> int:
    """Returns the energy of a busy core during the time that deterministic mode gives one fuel.

    Rounds down, so the error is below 1 pJ per fuel, and zero at the defaults.
    """
    assert core_power_mw >= 0
    return core_power_mw * PICOSECONDS_PER_FUEL_DETERMINISTIC // 1_000
