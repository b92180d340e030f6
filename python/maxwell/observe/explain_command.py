"""Builds the `maxwell why` explanation for a Linux command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.observe.model_call_format import call_lines
from maxwell.observe.number_format import format_elapsed, joules
from maxwell.units import NS_PER_S, format_bytes

if TYPE_CHECKING:
    from maxwell.records.run import ProcessRecord


RULES: Final = {
    "finished": "A command that ends by itself gives the rest of its budget back.",
    "bankrupt": "A command pays for the CPU time of all that it starts, and rent for memory. "
    "With a tenth of its budget left its processes get SIGTERM; when all is spent, or five seconds "
    "later, whatever still runs is killed. `--energy-max` and `--spend-max` cover model calls and "
    "all attempts. A command is also bankrupt after an overrun, if it fails after a refused call, "
    "or if it keeps running for 30 seconds with its limit for calls exhausted.",
    "out_of_memory": "All processes of a command together may hold `--memory-max`; above it they "
    "are killed.",
    "deadline": "At the end of `--duration` a command gets SIGTERM, and is killed five seconds "
    "later.",
    "killed": "It was ended by a signal, from inside or outside.",
    "trapped": "It could not be started, or did what the processor or the system refuses, such as "
    "using memory that is not its own.",
    "lost": "The process that watched it was killed, and the command with it. Its figures are "
    "those of the last look at it, a tenth of a second old.",
}


def what_happened(process: ProcessRecord) -> list[str]:
    """Returns sentences that describe how a command ended."""
    lifetime = format_elapsed(process.died_ns - process.born_ns)
    burned, rent = joules(process.energy_uj), joules(process.rent_credits)
    facts = [
        f"It lived {lifetime} and used {format_elapsed(process.cpu_ns)} of CPU time with all "
        f"that it "
        f"started, counted by its {process.metered_by}: {burned}.",
        f"It held {format_bytes(process.memory_bytes_max)} at most, for {rent} of rent, and gave "
        f"{joules(process.returned_credits)} back.",
    ]
    if process.uncollected_uj:
        facts.append(f"{joules(process.uncollected_uj)} were used beyond what was left.")
    return facts + describe_model_calls(process)


def describe_model_calls(process: ProcessRecord) -> list[str]:
    """Formats a command's model call charges and warnings as sentences."""
    lines = [*call_lines(process), *(f"warning: {text}" for text in process.warnings)]
    return [f"{line[:1].upper()}{line[1:]}." for line in lines]


def counterfactuals(process: ProcessRecord, spending: int) -> list[str]:
    """Suggests changes that would have altered a command's outcome.

    Args:
        spending: final spending rate, in credits per second.
    """
    if process.outcome == "deadline":
        left = joules(process.returned_credits)
        return [f"It was solvent, with {left} left: a longer `--duration`."]
    if process.outcome == "out_of_memory":
        return [f"A larger `--memory-max`: it held {format_bytes(process.memory_bytes_max)}."]
    if process.larger_purse:
        return [f"`{process.larger_purse}` is the smallest limit that allows the refused call."]
    hit_call_limit = any(m.refused or m.overrun_uj or m.overrun_microusd for m in process.models)
    if process.outcome != "bankrupt" or spending <= 0 or hit_call_limit:
        return []
    if process.energy_max_uj is not None and process.used_uj * 10 >= process.energy_max_uj * 9:
        return ["A higher `--energy-max` would have let it run longer."]
    extra_credits = max(process.paid_credits, 1_000_000)
    texts = [
        f"Money: twice the budget would have paid another "
        f"{format_elapsed(extra_credits * NS_PER_S // spending)} at its "
        f"late spending of {joules(spending)}/s."
    ]
    if process.rent_credits * 20 > process.paid_credits:
        texts.append(f"Memory: half of it would have saved {joules(process.rent_credits // 2)}.")
    return texts
