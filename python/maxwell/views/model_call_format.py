"""Formats the count, size, energy and cost of a command's model calls.

Call energy is used outside the command, and is never silently added to the command's own energy.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.energy_kind import UNCERTAINTY_FACTORS, is_local_server
from maxwell.records.job_usage import NO_USAGE
from maxwell.records.model_bill import (
    REGISTERED_PROVIDER,
    Bill,
    CallRecord,
    ModelBill,
    cost_labels,
    omitted_costs,
    total,
)
from maxwell.records.overruns import overrun_of, overrun_text, soft_overrun_text
from maxwell.records.price_labels import DAMAGED_LIST_LABEL, PRICED_AS
from maxwell.units import format_cost, format_count, format_energy
from maxwell.util.printable_text import escaped
from maxwell.views.discount_format import discount_lines
from maxwell.views.limit_advice import limit_suffix, soft_limit_advice
from maxwell.views.number_format import joules, uncertainty
from maxwell.views.rate_limit_format import delay_parts
from maxwell.views.request_change_format import restriction_parts
from maxwell.views.unconfirmed_format import unconfirmed_suffix

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.bill_groups import BillGroup
    from maxwell.records.events import Event
    from maxwell.records.run_metrics import ProcessRecord

_SERVER_ACCURACY: Final = {
    "server_cpu": "modelled from the model server's CPU time",
    "server_cpu_gpu": "modelled from the model server's CPU time and read from its GPUs",
}
_BILLS_MAX: Final = 3
_ENDPOINTS_SHOWN: Final = 4
_GUESSES_SHOWN: Final = 3


def fleet_bills(processes: Sequence[ProcessRecord]) -> list[str]:
    """Describes the model calls of each process, or their total if many have made calls."""
    callers = [process for process in processes if job_models(process)]
    if len(callers) > _BILLS_MAX:
        merged = msgspec.structs.replace(
            callers[0],
            name=f"{len(callers):,} processes",
            models=tuple(
                Bill(model for process in callers for model in job_models(process)).models()
            ),
            prior=None,
            conversations=None,
            discounts=(),
            spend_max_microusd=None,
            request_credits=sum(process.request_credits for process in callers),
            energy_max_uj=max(process.energy_max_uj or 0 for process in callers),
        )
        refusals = [
            f"{process.name}: {line}"
            for process in callers
            for line in conversation_lines(process)[1:]
        ]
        return fleet_bills([merged]) + refusals
    return [_fleet_bill(process) for process in callers]


def _fleet_bill(process: ProcessRecord) -> str:
    lines = call_lines(process) + restriction_parts(total(job_models(process)))
    return f"{process.name}: " + "\n".join(lines)


def call_lines(process: ProcessRecord) -> list[str]:
    """Returns the total of a job's model calls over all attempts, then a line for each model."""
    models = job_models(process)
    if not models:
        return []
    cost = _cost_text(models, process.spend_max_microusd, is_soft=process.has_soft_limit)
    return [
        *call_details(process, f" and cost {cost}"),
        *discount_lines(total(models), process.discounts),
        *conversation_lines(process),
        *overrun_lines(models, is_soft=process.has_soft_limit),
        *omissions(models),
        *soft_limit_advice(process, process.spend_max_microusd),
    ]


def conversation_lines(process: ProcessRecord) -> list[str]:
    """Returns a line about the costliest conversations, then lines about the refused ones."""
    if (summary := process.conversations) is None:
        return []
    is_priced = any(group.cost_microusd for group in summary.costliest)
    bound = "at least " if summary.is_partial else ""

    def describe(group: BillGroup) -> str:
        cost = format_cost(group.cost_microusd) if is_priced else joules(group.energy_uj)
        return f"{group.title} ({bound}{cost})"

    scope = " in the last attempt" if process.prior and process.prior.models else ""
    costliest = ", ".join(map(describe, summary.costliest))
    lines = [f"{bound}{summary.count:,} conversations{scope}; costliest: {costliest}"]
    lines += [f"refused conversation {describe(one)}: {one.refusal}" for one in summary.refused]
    if more := summary.refused_count - len(summary.refused):
        lines.append(f"refused {bound}{format_count(more, 'more conversation')}")
    return list(map(escaped, lines))


def call_details(process: ProcessRecord, cost: str = "") -> list[str]:
    """Returns the energy of a job's calls, followed by `cost`, then a line for each model."""
    models = shown_models(process)
    sums = total(models)
    names = Counter(model.model for model in models)
    lines = ["no model call was allowed" if sums.refused else "no model call has been served"]
    if sums.reused:
        lines[0] = "no model call has reached a provider"
    for model in models:
        if model.uncounted and not (model.calls or model.refused):
            continue  # `omissions` names it.
        prefix = f"{model.provider}/" if names[model.model] > 1 else ""
        lines.append(f"  {prefix}{_line(model, is_total=len(models) == 1)}")
    if served := [model for model in models if model.calls]:
        energy = _sum_text(
            format_energy(sums.energy_uj), [m.energy_source for m in served], "energy"
        )
        unconfirmed = unconfirmed_suffix(energy_uj=sums.unconfirmed_uj)
        lines[0] = f"model calls used {energy}{unconfirmed} {_location(served)}{cost}"
        if process.prior is not None and process.prior.models:
            lines[0] += " over all attempts"
        elif sums.energy_uj > sums.unconfirmed_uj and not (
            process.request_credits or process.energy_max_uj
        ):
            lines[0] += "; their energy is reported but not charged"
    return lines


def overrun_lines(models: Sequence[ModelBill], *, is_soft: bool) -> list[str]:
    """Returns a line that says by how much the calls exceeded a limit, if they did."""
    sums = total(models)
    if not (overrun := overrun_text(Amount(sums.overrun_uj, sums.overrun_microusd))):
        return []
    if is_soft and not sums.overrun_uj:
        return [soft_overrun_text(sums.overrun_microusd)]
    cause = "the provider reported more usage"
    if any(model.overrun_uj and is_local_server(model.energy_kind) for model in models):
        cause = "the model server used more energy"
    return [f"{overrun}, because {cause} than was reserved"]


def spending_line(
    models: Sequence[ModelBill], limit_microusd: int | None, *, is_soft: bool = False
) -> str:
    """States the dollars against their limit, and the restricted or unanswered calls."""
    sums = total(models)
    spent = _cost_text(models, limit_microusd, is_soft=is_soft)
    text = f"spent {spent} on {format_count(sums.calls, 'model call')}"
    for part in restriction_parts(sums):
        text += f"; {part}"
    if sums.discarded:
        cost = format_cost(sums.discarded_microusd)
        text += f"; {sums.discarded:,} discarded to retry with more room ({cost})"
    if sums.failed:
        text += f"; {sums.failed:,} failed"
    if sums.refused:
        cause = sums.refusal.partition(". ")[0]  # The job's warning has the remedies.
        text += f"; {sums.refused:,} refused{f' ({cause})' if cause else ''}"
    if sums.reached_own_max:
        text += f"; {own_max_text(sums)}"
    if uncounted := uncounted_text(models):
        text += f"; not counted: {uncounted}"
    return "; ".join([text, *_price_doubts(models)])


def own_max_text(bill: ModelBill) -> str:
    """Counts the replies that no limit of Maxwell's has cut, but the request itself."""
    replies = format_count(bill.reached_own_max, "reply", "replies")
    return f"{replies} cut at the agent's own maximum, such as max_tokens"


def _price_doubts(models: Sequence[ModelBill]) -> list[str]:
    """Names the models whose price is a guess, and reports a damaged price list."""
    labels = [(model.model, label) for model in models for label in cost_labels(model.cost_source)]
    guesses = (f"{name} was {label}" for name, label in labels if label.startswith(PRICED_AS))
    doubts = list(dict.fromkeys(guesses))
    if (more := len(doubts) - _GUESSES_SHOWN) > 0:
        doubts[_GUESSES_SHOWN:] = [f"{more:,} more had a similar model's price"]
    if any(label == DAMAGED_LIST_LABEL for _, label in labels):
        doubts.append(f"{DAMAGED_LIST_LABEL} (see `maxwell prices show`)")
    return doubts


def uncounted_text(models: Sequence[ModelBill]) -> str:
    """Names the fees and requests that a bill's dollars leave out; empty if there are none."""
    omitted = list(dict.fromkeys(text for m in models for text in omitted_costs(m.cost_source)))
    if requests := _uncounted_requests(models):
        omitted.append(requests)
    return "; ".join(omitted)


def _uncounted_requests(models: Sequence[ModelBill]) -> str:
    """Names the requests that were passed through at an unknown cost; empty if there are none."""
    names = list(dict.fromkeys(model.model for model in models if model.uncounted))
    if not names:
        return ""
    requests = format_count(total(models).uncounted, "request")
    text = f"{requests} to {', '.join(names[:_ENDPOINTS_SHOWN])}"
    if more := names[_ENDPOINTS_SHOWN:]:
        text += f" and {format_count(len(more), 'more endpoint')}"
    return text


def total_energy_line(
    models: Sequence[ModelBill], total_uj: int, limit_uj: int | None, local_accuracy: str
) -> str:
    """States the energy of a job and its calls, with the uncertainty of its sources.

    A source of less than a hundredth of the total is not named.
    """
    sources = Counter({local_accuracy: total_uj})
    for model in models:
        if model.energy_kind:
            unknown = f"{model.energy_source}, uncertainty unknown"
            accuracy = _SERVER_ACCURACY.get(model.energy_kind, unknown)
            if factor := UNCERTAINTY_FACTORS.get(model.energy_kind):
                accuracy = f"estimated, {uncertainty(factor - 1)}"
            sources[accuracy] += model.energy_uj
            sources[local_accuracy] -= model.energy_uj
    shown = [(text, uj) for text, uj in sources.most_common() if 100 * uj >= total_uj]
    parts = [f"{joules(uj)} {text}" if shown[1:] else text for text, uj in shown]
    bound = (
        "at least " if any((m.calls and not m.energy_kind) or m.uncounted for m in models) else ""
    )
    limit = "" if limit_uj is None else f" of {format_energy(limit_uj)}"
    text = f"used {bound}{format_energy(total_uj)}{limit} in total ({'; '.join(parts)})"
    if unconfirmed_uj := total(models).unconfirmed_uj:
        text += f", of which {format_energy(unconfirmed_uj)} is unconfirmed"
    if prepaid_uj := total(models).prepaid_uj:
        text += f", of which {format_energy(prepaid_uj)} is billed only to the model server's job"
    return text


def job_energy_line(process: ProcessRecord, local_accuracy: str) -> str:
    """Returns the `total_energy_line` of a job, for both its summary and `maxwell why`."""
    limit_uj = process.energy_max_uj
    has_parts = process.prior or process.sandboxes
    total_uj = process.used_uj if limit_uj or has_parts else process.total_energy_uj
    return total_energy_line(job_models(process), total_uj, limit_uj, local_accuracy)


def _cost_text(models: Sequence[ModelBill], limit_microusd: int | None, *, is_soft: bool) -> str:
    sums = total(models)
    sources = [model.cost_source for model in models if model.calls or model.uncounted]
    cost = _sum_text(format_cost(sums.cost_microusd), sources, "money")
    if all(sources) and any(map(omitted_costs, sources)):
        cost = f"at least {cost}"
    return cost + limit_suffix(limit_microusd, is_soft=is_soft) + confirmed_split(sums)


def confirmed_split(bill: ModelBill) -> str:
    """Returns a suffix for a cost that is partly assumed or estimated; otherwise empty."""
    assumed = {"unconfirmed": bill.unconfirmed_microusd, "estimated": bill.estimated_microusd}
    parts = [f"{format_cost(cost)} {label}" for label, cost in assumed.items() if cost]
    confirmed = format_cost(bill.cost_microusd - sum(assumed.values()))
    return f" ({confirmed} confirmed, {', '.join(parts)})" if parts else ""


def job_models(process: ProcessRecord) -> Sequence[ModelBill]:
    """Returns a job's bills over all attempts, with those of its sandboxes."""
    models = process.models
    if process.sandboxes is not None:
        models = NO_USAGE.plus(0, (*process.sandboxes.models, *models)).models
    return models if process.prior is None else process.prior.plus(0, models).models


def shown_models(process: ProcessRecord) -> list[ModelBill]:
    """Returns a job's bills without the refusal reasons that `conversation_lines` states."""
    stated = [one.refusal for one in process.conversations.refused] if process.conversations else []
    models = job_models(process)
    return [msgspec.structs.replace(m, refusal="") if m.refusal in stated else m for m in models]


def _location(models: Sequence[ModelBill]) -> str:
    """Describes where the calls used their energy."""
    remote = [model for model in models if not is_local_server(model.energy_kind)]
    places = ["on this machine"] if len(remote) < len(models) else []
    if remote:
        places.append(f"remotely{' (estimated)' if total(remote).energy_kind else ''}")
    return " and ".join(places)


def omissions(models: Sequence[ModelBill]) -> list[str]:
    """Returns a line that names the costs and energy that the bill leaves out, if there are any."""
    costs = uncounted_text(models)
    omitted = [costs] if costs else []
    estimated = total(m for m in models if m.energy_kind == "output_estimate")
    for tokens, cause in (
        (estimated.input_tokens, "which ecologits ignores"),
        (total(models).unrated_tokens, "for which the tariff file has no input_energy"),
    ):
        if tokens:
            omitted.append(f"the energy of {format_count(tokens, 'input token')}, {cause}")
    kinds = [m.energy_kind for m in models if m.calls and m.provider != REGISTERED_PROVIDER]
    if "server_cpu" in kinds:
        omitted.append("any GPU energy of the model server")
    return [f"not counted: {'; '.join(omitted)}"] if omitted else []


def _sum_text(amount: str, sources: list[str], noun: str) -> str:
    """Formats a total that may be incomplete because some models have no price or energy rate.

    Returns `amount` if all rates are known, `at least AMOUNT` if only some are known, and `an
    unknown amount of NOUN` if no rate is known.
    """
    if all(sources):
        return amount
    return f"at least {amount}" if any(sources) else f"an unknown amount of {noun}"


def _line(bill: ModelBill, *, is_total: bool = False) -> str:
    """Formats one model's usage and sources, and its amounts unless they are the job's total.

    >>> _line(ModelBill(provider="openai", model="gpt-4o-mini", refused=2))
    'gpt-4o-mini: 0 calls; 2 refused'
    """
    parts = [format_count(bill.calls, "call")]
    if bill.input_tokens or bill.output_tokens:
        cached = f" ({bill.cached_tokens:,} cached)" if bill.cached_tokens else ""
        tokens = format_count(bill.input_tokens, "token")
        parts[0] += f", {tokens} in{cached}, {bill.output_tokens:,} out"
    if bill.reused:
        parts.append(f"{bill.reused:,} reused")
    if bill.calls:
        for source, text, unit in (
            (bill.energy_source, format_energy(bill.energy_uj), "energy"),
            (bill.cost_source, format_cost(bill.cost_microusd), "cost"),
        ):
            known = f"{unit}: {source}" if is_total else f"{text} ({source})"
            parts.append(known if source else f"{unit} unknown")
    if bill.reserve_charged:
        assumed = unconfirmed_suffix(bill.unconfirmed_microusd)
        parts.append(f"{bill.reserve_charged:,} without usage data{assumed}")
    if bill.estimated:
        estimate = format_cost(bill.estimated_microusd)
        parts.append(f"{bill.estimated:,} cancelled, charged an estimate ({estimate})")
    parts += delay_parts(bill)
    if bill.truncated:
        parts.append(f"{format_count(bill.truncated, 'response')} truncated by the limit")
    if bill.reached_own_max:
        parts.append(own_max_text(bill))
    if bill.failed:
        parts.append(f"{bill.failed:,} failed")
    if bill.refused:
        parts.append(f"{bill.refused:,} refused{f' ({bill.refusal})' if bill.refusal else ''}")
    if bill.error:
        parts.append(f"last error: {bill.error}")
    return f"{bill.model}: {'; '.join(parts)}"


class ModelCallReplay:
    """Rebuilds model call charges from the events of a run that wrote no report."""

    def __init__(self) -> None:
        self._bill = Bill()
        self._open: dict[int, tuple[CallRecord, Amount, int]] = {}
        """The calls in flight, by number, each with its reserved amount and the credits paid."""
        self.paid_credits = 0
        """Credits paid from the budget; includes in-flight calls after `models` is called."""

    def apply_event(self, event: Event) -> None:
        """Applies a `model_call` event."""
        number = event.integer("number")
        amount = Amount(event.integer("energy_uj"), event.integer("cost_microusd"))
        paid = event.integer("paid_credits")
        fields = {name: event.fields.get(name) for name in CallRecord.__struct_fields__}
        present = {name: value for name, value in fields.items() if value is not None}
        call = msgspec.convert(present, CallRecord, strict=False)
        match event.text("step"):
            case "reserved":
                self._open[number] = call, amount, paid
            case "refused":
                self._bill.add(call, NOTHING)
            case _:
                self._open.pop(number, None)
                self._bill.add(call, amount, overrun_of(event))
                self.paid_credits += paid

    def models(self) -> tuple[ModelBill, ...]:
        """Returns the charges per model. An unfinished call is charged its reserved amount."""
        for call, amount, paid in self._open.values():
            self.paid_credits += paid
            self._bill.add_interrupted(call, amount)
        self._open.clear()
        return tuple(self._bill.models())
