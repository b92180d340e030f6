"""The final metrics of a run: per process, per cell and for the node.

`maxwell.views.report` turns a `RunRecord` into `report.json`.
All credits, energies, bits and times are integers; only ratios are floats.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import force_setattr

from maxwell.energy import NO_ENERGY, EnergyBasis, EnergyModel, EnergySplit
from maxwell.records.bill_groups import ConversationSummary
from maxwell.records.exit_causes import Cause
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.job_usage import NO_SANDBOXES, JobUsage, SandboxBill
from maxwell.records.ledger_types import Credits
from maxwell.records.model_bill import Loop, ModelBill
from maxwell.records.old_exits import cause_of_old_record
from maxwell.records.preload_bill import PreloadBill
from maxwell.records.reply_record import ReplyRecord
from maxwell.records.states import Outcome

REPORT_SCHEMA: Final = "maxwell.report/1"
"""Schema name and version of `report.json`. The version increases on breaking changes."""


class VmRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A VM's image, command and monitor."""

    image: str
    """The image as submitted. Its digest is the process's `module_digest`."""
    command: str
    backend: str
    """The monitor, and whether it used KVM."""


class ProcessRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome, resource usage and charges of an exited process."""

    name: str
    account: str
    outcome: Outcome
    cause: Cause | str = ""
    """Why the process ended. Later versions may add values."""
    reason: str
    """The cause in words, which may change between versions."""
    exit_code: int | None
    """The guest's own exit code; None unless it finished."""
    module_digest: str
    """The module's SHA-256 digest in hex, prefixed with `sha256` and a colon."""
    energy_uj: int
    """Metered energy, equal to the burned credits plus `uncollected_uj`."""
    uncollected_uj: int
    """Energy that the process could not pay for: a slice, or an inference, GPU or VM overrun."""
    paid_credits: int
    """Total spent on energy, premium, rent, erasure tax, admission and outbound requests."""
    earned_credits: int
    """Credits earned from rewards, for verified results and for predictions."""
    rent_credits: int
    tax_credits: int
    premium_credits: int
    admission_credits: int
    returned_credits: int
    """Unspent credits returned to the account on exit."""
    rent_unpaid: int
    """Rent due on exit that the process could not pay, in credits."""
    tax_unpaid: int = 0
    """Tax on freed and discarded memory that the process could not pay, in credits."""
    erased_bits: int
    """Total bits erased by frees and discards, plus those of the memory in use on exit."""
    freed_bits: int = 0
    """Bits freed by a module's instrumented allocator, or returned to the kernel by a command."""
    discarded_bits: int = 0
    """Bits released with `discard`, included in `erased_bits`."""
    memory_byte_ns: int
    """Resident memory integrated over the process's lifetime."""
    memory_bytes_max: int
    """Peak resident memory."""
    results: int
    """Number of paid results."""
    bits_q32: int = 0
    """Verified information (code length saved over the baseline), in units of 2^-32 bit."""
    beliefs: int = 0
    """Number of resolved symbols and claims for which the process made a prediction."""
    beliefs_refused: int = 0
    """Number of rejected predictions, observations and claims."""
    information_credits: int = 0
    """The portion of `earned_credits` that was paid for information."""
    stake_lost_credits: int = 0
    """Stakes lost to sponsors for poor predictions or failed audits; not in `paid_credits`."""
    slices: int
    fuel: int
    cpu_ns: int
    host_calls: int
    host_bytes: int
    stdout_bytes: int
    stdout_lost_bytes: int
    unsupported_calls: tuple[str, ...]
    """The guest's WASI calls that returned ENOSYS."""
    born_ns: int
    died_ns: int
    cell: int
    last_bid_ppm: int
    last_price_ppm: int
    requests: int = 0
    """Number of settled outbound requests."""
    request_credits: int = 0
    """Credits paid for outbound requests."""
    inferences: int = 0
    """Number of inferences that the host ran for the process."""
    macs: int = 0
    """Multiply-accumulate operations in the process's inferences."""
    inference_uj: int = 0
    """The portion of `energy_uj` used for inference."""
    proof_uj: int = 0
    """The portion of `energy_uj` used for proving, verifying and auditing."""
    claims_paid: int = 0
    """Number of paid inference claims, included in `results`."""
    claims_refused: int = 0
    """Number of rejected inference claims."""
    metered_by: str = ""
    """The CPU accounting method for a Linux command's process tree; empty for a guest."""
    models: tuple[ModelBill, ...] = ()
    """Usage per model. A command's model calls also count in `requests` and `request_credits`."""
    spend_max_microusd: int | None = None
    """The spend limit for model calls; None if unlimited, or limited only by a batch's total."""
    has_soft_limit: bool = False
    """Whether the dollar limits, including a batch's total, only stop new model calls."""
    discounts: tuple[str, ...] = ()
    """The values of `--discount`."""
    larger_purse: str = ""
    """If the command exited after a rejected model call, the options that would allow the call."""
    energy_max_uj: int | None = None
    """The job's lifetime energy limit; None without one."""
    prior: JobUsage | None = None
    """The usage of the job's earlier attempts, which the other fields exclude."""
    warnings: tuple[str, ...] = ()
    """Warnings about the process's limits and bill."""
    energy_basis: EnergyBasis | None = None
    """How `energy_uj` was determined; None if the node's provenance and uncertainty apply."""
    vm: VmRecord | None = None
    """Set if the process is a command that ran in a VM."""
    replies: ReplyRecord | None = None
    """Set if the process was paid for a language model's reply, or failed an audit."""
    loop: Loop | None = None
    """The loop that the command's model calls were in at the end."""
    gpu: GpuBill | None = None
    """Set if the process is a command that was assigned GPUs."""
    conversations: ConversationSummary | None = None
    """Set if the command's model calls formed several conversations."""
    sandboxes: SandboxBill | None = None
    """Set if the process had sandboxes, which the other fields exclude."""
    preload_bill: PreloadBill | None = None
    """The charges of its batch that were paid when it exited, which the other fields exclude."""

    def __post_init__(self) -> None:
        if not self.cause:
            force_setattr(self, "cause", cause_of_old_record(self.outcome, self.reason))

    @property
    def gpu_uj(self) -> int:
        """The portion of `energy_uj` that GPUs used."""
        return 0 if self.gpu is None else self.gpu.energy_uj

    @property
    def used_uj(self) -> int:
        """The energy that counts against `energy_max`, over all attempts."""
        calls_credits = self.request_credits if self.models else 0
        local_uj = self.paid_credits - calls_credits + self.uncollected_uj
        sandboxes_uj = (self.sandboxes or NO_SANDBOXES).used_uj
        return (self.prior or JobUsage()).plus(local_uj + sandboxes_uj, self.models).used_uj

    @property
    def total_energy_uj(self) -> int:
        """Metered energy plus the estimated energy of the process's model API calls."""
        return self.energy_uj + sum(model.energy_uj for model in self.models)


OPTIONAL_FIELDS: Final = (
    "models",
    "spend_max_microusd",
    "has_soft_limit",
    "discounts",
    "larger_purse",
    "energy_max_uj",
    "prior",
    "warnings",
    "energy_basis",
    "vm",
    "replies",
    "loop",
    "conversations",
    "gpu",
    "sandboxes",
    "preload_bill",
)
"""Fields of `ProcessRecord` that `report.json` omits when they are empty."""

EXIT_EVENT_FIELDS: Final = (
    "outcome",
    "cause",
    "reason",
    "exit_code",
    "energy_uj",
    "uncollected_uj",
    "paid_credits",
    "earned_credits",
    "rent_credits",
    "rent_unpaid",
    "tax_credits",
    "premium_credits",
    "returned_credits",
    "tax_unpaid",
    "erased_bits",
    "freed_bits",
    "discarded_bits",
    "memory_bytes_max",
    "memory_byte_ns",
    "results",
    "bits_q32",
    "beliefs",
    "beliefs_refused",
    "information_credits",
    "stake_lost_credits",
    "inferences",
    "macs",
    "inference_uj",
    "proof_uj",
    "claims_paid",
    "claims_refused",
    "slices",
    "fuel",
)
"""The `ProcessRecord` fields included in a `died` event, in order."""


def exit_event_fields(process: ProcessRecord) -> dict[str, object]:
    """Returns the fields of a process's `died` event."""
    fields: dict[str, object] = {name: getattr(process, name) for name in EXIT_EVENT_FIELDS}
    if process.replies is not None:
        fields["replies"] = msgspec.structs.asdict(process.replies)
    if process.gpu is not None:
        fields["gpu"] = msgspec.structs.asdict(process.gpu)
    return {"process": process.name, **fields}


class CellRecord(msgspec.Struct, frozen=True, kw_only=True):
    """CPU and idle time of one cell, a worker process that schedules jobs."""

    cell: int
    cpu_ns: int
    """CPU time of the cell's process, as reported by the operating system."""
    slice_ns: int
    """CPU time inside slices, as charged to processes."""
    overhead_ns: int
    """CPU time outside slices: decisions, settlement, messages."""
    idle_ns: int
    """Wall time without a runnable process."""
    slices: int
    decisions_digest: str
    """Hash of the scheduling decisions; reproducible in deterministic mode."""
    restarts: int


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The final report of a run, covering energy, credits, cells and processes."""

    schema: str
    """The report format, `REPORT_SCHEMA`."""
    version: str
    """Version of Maxwell."""
    seed: int
    deterministic: bool
    started_at: str | None
    """Start time in ISO 8601 UTC; None in deterministic mode, to keep reports reproducible."""
    wall_ns: int
    """Length of the run; virtual time in deterministic mode."""
    conservation_ok: bool
    energy: EnergySplit
    setup: EnergySplit = NO_ENERGY
    """The portion of `energy` used for calibration and compilation before the run started."""
    setup_ns: int = 0
    """Duration of calibration and compilation; 0 in deterministic mode."""
    interval_uj: int
    """Half-width of the uncertainty interval around `energy.metered`."""
    uncollected_uj: int
    credits: Credits
    market_overhead_ratio: float
    metering_overhead_ratio: float
    cells: tuple[CellRecord, ...]
    provenance: str
    """The energy data source, one of `wall`, `silicon`, `host`, `modelled` or `simulated`."""
    model: EnergyModel
    processes: tuple[ProcessRecord, ...]
    price_mean_ppm: int
    """Energy-weighted mean price; the reserve price if nothing ran."""
    warnings: tuple[str, ...]
    interrupted: bool
