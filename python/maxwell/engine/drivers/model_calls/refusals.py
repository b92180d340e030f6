"""Explains a call refused for lack of funds, with the smallest limits that would allow it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple

from maxwell.engine.core.job_funds import SHUTDOWN_DIVISOR
from maxwell.gateway.engine.funds.insufficient_funds_message import is_open_ended, refusal_text
from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_energy

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import Room
    from maxwell.market.ledger import Ledger
    from maxwell.records.exit_causes import Cause
    from maxwell.records.model_bill import CallStep

type Mode = Literal["command", "fleet", "node"]
"""How the process was started. Hints use this to choose between flags and fleet file keys."""


class RefusedCall(NamedTuple):
    """The user-facing explanation of a model call that was refused for lack of funds."""

    shortfall: str
    """Text that compares the call's maximum cost with the available funds."""
    options: str
    """The smallest limits that would allow the call; empty if unknown or the payer lacked funds."""
    is_final: bool
    """Whether the call exceeds a limit that spans restarts, so that restarting cannot help."""
    cause: Cause
    """The limit that refused the call."""

    @property
    def status(self) -> ExitStatus:
        return ExitStatus("bankrupt", self.cause, f"a model call was refused: {self.shortfall}")

    @property
    def message(self) -> str:
        text = f"the Maxwell budget does not allow this call: {self.shortfall}"
        if not self.options:
            return text
        return f"{text}; the smallest limit that allows the calls refused so far: {self.options}"


def refused_call(
    entry: ProcessEntry,
    step: CallStep,
    energy: Room,
    cost: Room,
    mode: Mode,
    shared_limit: str,
    *,
    advised: dict[str, int],
) -> RefusedCall:
    """Explains a refused model call, given the energy and dollars that were available.

    `shared_limit` names the daily limit or the batch's total if the call exceeds it. `advised`
    holds the limits that the job's earlier refusals needed, and is raised to cover this one too.

    Four things may be short, and are checked in turn: the payer's energy, `energy_max`, `spend_max`
    and the grant's dollars. Each adds a raised limit to `options`, or else a sentence to `texts`.
    """
    config, needed = entry.config, step.amount
    texts = [refusal_text(step)]
    options: dict[str, int] = {}

    def raised(base_uj: int, missing_uj: int) -> int:
        # CPU time varies, so allow for twice what was used, and for the tenth kept for shutdown.
        more_uj = (missing_uj + entry.bill.local_uj) * SHUTDOWN_DIVISOR // (SHUTDOWN_DIVISOR - 1)
        return _round_up(base_uj + more_uj + 1)

    # Energy that the payer lacks. Only some modes have an option that raises it.
    # If `energy_max` capped the initial balance, raising that limit also raises the balance, up to
    # the configured funds.
    clipped_uj = 0 if mode != "command" else config.funds_uj - entry.funds.full_credits
    missing = _missing(needed.energy_uj - clipped_uj + clipped_uj // SHUTDOWN_DIVISOR, energy.payer)
    if missing and mode == "command":
        if not config.funding.budget_uj:
            options["budget"] = raised(config.funds_uj, missing)
    elif (
        missing
        and mode == "fleet"
        and config.account == config.name
        and not config.funding.budget_uj
    ):
        options["funds"] = raised(config.funds_uj, missing)
    elif missing:
        remedy = f"raise its funds or the {mode}'s budget"
        more = format_energy(raised(0, missing), exact=True)
        texts.append(f"account {config.account!r} needs {more} more ({remedy})")
    # The job's own limits, and then the dollars of its grant.
    if missing := _missing(needed.energy_uj, energy.limit):
        options["energy_max"] = raised(config.energy_max_uj or 0, missing)
    lacks_energy = missing or _missing(needed.energy_uj, energy.payer)
    is_total = (  # Its `spend_max` is only its batch's total, so raising it would not help.
        shared_limit and config.spend_max_microusd == config.total_spend_max_microusd is not None
    )
    if (missing := _missing(needed.cost_microusd, cost.limit)) and not is_total:
        options["spend_max"] = _round_up((config.spend_max_microusd or 0) + missing)
    elif not shared_limit and (missing := _missing(needed.cost_microusd, cost.payer)):
        more = format_cost(_round_up(missing), exact=True)
        remedy = "the operator can run `maxwell grant limit`"
        if config.is_key:  # A `spend_limit` block makes its own grant, which ends with it.
            remedy = f"raise the limit in `spend_limit()`, or if you were given a grant, {remedy}"
        texts.append(f"its grant needs {more} more ({remedy})")
    if shared_limit:
        texts.append(shared_limit)
    elif lacks_energy and not missing and (forecast := _energy_forecast(entry, needed.energy_uj)):
        texts.append(forecast)
    # A daily limit resets, so it does not prevent restarts.
    lifetime_room = cost.limit if shared_limit else cost.usable
    is_final = "energy_max" in options or bool(_missing(needed.cost_microusd, lifetime_room))
    cause: Cause = "budget_exhausted"
    if "spend_max" in options or shared_limit:
        cause = "spend_max"
    elif "energy_max" in options:
        cause = "energy_max"
    if is_open_ended(step):
        # No limit is known to be enough, so none is suggested.
        return RefusedCall(texts[0], "", is_final, cause)
    advised.update({key: max(units, advised.get(key, 0)) for key, units in options.items()})
    limits = {
        key: (format_cost if key == "spend_max" else format_energy)(units, exact=True)
        for key, units in advised.items()
    }
    return RefusedCall(
        "; ".join(texts), _format_limits(limits if options else {}, mode), is_final, cause
    )


def describe_withheld(ledger: Ledger, entry: ProcessEntry) -> str:
    """Returns a clause about the dollars of a process's grant that its lost home keeps, if any."""
    if not (microusd := ledger.grants.withheld_microusd.get(entry.config.account)):
        return ""
    return (
        f"; {format_cost(microusd)} of the grant is withheld for its home node, which is down, "
        "until it returns or the operator runs `maxwell node rm`"
    )


def _energy_forecast(entry: ProcessEntry, call_uj: int) -> str:
    """Names the energy that would let a job spend its dollar limit; empty if that is unknown."""
    limit, usage = entry.config.spend_max_microusd, entry.bill.usage
    if limit is None or not (spent := total(usage.models).cost_microusd):
        return ""
    # The last call needs room for its reservation, which must leave the shutdown reserve.
    all_uj = (usage.used_uj * limit // spent + call_uj) * SHUTDOWN_DIVISOR // (SHUTDOWN_DIVISOR - 1)
    return (
        f"at the rate so far, spending all {format_cost(limit)} needs about "
        f"{format_energy(_round_up(all_uj))} in total"
    )


def _missing(needed: int, room: int | None) -> int:
    return 0 if room is None or needed <= 0 else max(0, needed - room)


def _format_limits(options: dict[str, str], mode: Mode) -> str:
    """Formats limits as fleet file keys or as command-line options.

    >>> _format_limits({"spend_max": "0.12 USD"}, "node")
    '--spend-max 0.12USD'
    >>> _format_limits({"funds": "2 kJ"}, "fleet")
    'funds = "2 kJ"'
    """
    if mode == "fleet":
        return ", ".join(f'{key} = "{value}"' for key, value in options.items())
    return " ".join(
        f"--{key.replace('_', '-')} {value.replace(' ', '')}" for key, value in options.items()
    )


def _round_up(units: int) -> int:
    """Rounds up to three significant digits."""
    step = 10 ** max(0, len(str(units)) - 3)
    return -(-units // step) * step
