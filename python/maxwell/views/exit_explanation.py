"""Builds the `maxwell why` explanation of a process's exit and how to avoid it.

Explanations use only recorded data. Each statement includes its supporting values, and estimates
state which part of the run they are based on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.units import NS_PER_S, format_bytes, format_count
from maxwell.views import explain_linux_process
from maxwell.views.event_log_replay import ProcessHistory, Sample
from maxwell.views.model_call_format import job_models
from maxwell.views.number_format import bits, format_elapsed, joules, price, significant

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.json_integers import JsonValue
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.report import Report

MIB: Final = 1 << 20

RENT_CREDITS_PER_MIB_S: Final = 400
RENT_CREDITS_PER_S: Final = 2_000
"""Memory rent plus base rent; see docs/design/economy.md."""

RATE_WINDOW_NS: Final = 5 * NS_PER_S
"""Spending rates are averaged over at most this period before the process exited."""

SHOWN_COSTS_MIN_RATIO: Final = 0.0005
"""Cost categories below 0.05 % of the total are omitted."""


class Cost(msgspec.Struct, frozen=True):
    """One category in a process's cost breakdown."""

    name: str
    """The category's name in JSON output. `explain_text` maps it to a display label."""
    credits: int
    ratio: float
    """Fraction of the process's total charges."""


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """The cause of a process's exit, with supporting data and suggested changes."""

    process: str
    outcome: str
    cause: str
    reason: str
    """The exit reason as stored by the node."""
    exit_code: int | None = None
    """The process's own exit code. Used for display only and omitted from JSON."""
    lived_ns: int
    died_ns: int
    rule: str
    """General statement of the rule that ended the process."""
    what_happened: tuple[str, ...]
    """Sentences that apply the rule to this process's measurements."""
    counterfactuals: tuple[str, ...]
    """Changes that would have altered the outcome; empty if funding made no difference."""
    costs: tuple[Cost, ...]
    """Cost breakdown in descending order."""
    opening_credits: int
    earned_credits: int
    spending_uj_per_s: int
    """Spending rate shortly before exit, in credits per second; 0 if unknown."""
    income_uj_per_s: int
    last: tuple[Sample, ...]
    """Samples of the last epochs in which the process ran, followed by its final sample."""
    balances: tuple[tuple[int, int], ...]
    """Balance history as (time in ns, credits) pairs."""
    log_gap: str = ""
    """Description of any gap in the event log, the source of bids, prices and balances."""


RULES: Final = {
    "finished": (
        "When a process exits, its remaining balance and its memory deposit are refunded, minus "
        "the erasure tax on the memory that it still holds."
    ),
    "bankrupt": (
        "A process is stopped as bankrupt when it cannot pay its memory rent or erasure tax, or "
        "when it reaches `energy_max`. One second of rent is reserved and cannot be spent on "
        "CPU time, so a process that runs out of credits is stopped about a second later."
    ),
    "trapped": (
        "A module is terminated immediately if it traps or fails to start. It is still charged "
        "for the energy that it used."
    ),
    "out_of_memory": (
        "A module's memory can grow up to `memory_max`, provided that its balance covers the "
        "deposit and one second of rent for the new size. Otherwise `memory.grow` fails. This "
        "module aborted after such a failure."
    ),
    "deadline": (
        "A process is stopped when the run ends or its own deadline passes. Its remaining "
        "balance is refunded to its account."
    ),
    "killed": (
        "The process was killed by a user or by the node. Its remaining balance was refunded to "
        "its account."
    ),
    "lost": (
        "The worker process or node that ran this process failed. Usage is shown as last "
        "recorded, and the remaining balance was refunded to the account."
    ),
}


START_RULE: Final = (
    "A job fails if it cannot be started, for example because its program, its funds or a "
    "published port is unavailable."
)


UNFINISHED_RULE: Final = (
    "The run was killed or is still in progress, so it has no final bill or report. The values "
    "below come from the last sample in `events.jsonl`."
)


def explain_process(report: Report, name: str) -> Explanation:
    """Explains why a process in a finished run exited.

    Raises:
        ConfigError: MX1001 if there is no such process; the hint suggests the closest name.
    """
    explained = explain_record(report.process(name), report.history.process(name))
    return msgspec.structs.replace(explained, log_gap=_log_gap(report))


def _log_gap(report: Report) -> str:
    """Describes where a finished run's event log is truncated; empty if it is complete."""
    from maxwell.records.run_directory import EVENTS_FILE

    history, wall_ns = report.history, report.record.wall_ns
    if history.finished:
        return ""
    if not history.end_ns:
        return f"{EVENTS_FILE} is missing or empty: bid, price and balance history is unavailable"
    return (
        f"{EVENTS_FILE} ends after {format_elapsed(history.end_ns)} of {format_elapsed(wall_ns)}: "
        "later bids, prices and balances are unavailable"
    )


def explain_unfinished(events: Path, name: str) -> Explanation:
    """Explains a process's outcome from the event log of a run that wrote no report.

    Raises:
        ConfigError: MX1001 if there is no such process.
    """
    from maxwell.views.event_log_replay import read_history
    from maxwell.views.interrupted_run import unfinished_process

    process = unfinished_process(events, name)
    explained = explain_record(process, read_history(events).process(name))
    if process.cause != "node_lost":
        return explained
    # The exit was never logged, so the slice count and refund are unknown.
    fact = (
        "At the last sample, the process had run for "
        f"{format_elapsed(process.died_ns - process.born_ns)}, used {joules(process.energy_uj)}, "
        f"paid {joules(process.paid_credits)} and {_earnings_text(process)}. Its balance was "
        f"{joules(process.returned_credits)}."
    )
    facts = (fact, *explain_linux_process.describe_model_calls(process))
    return msgspec.structs.replace(
        explained, rule=UNFINISHED_RULE, what_happened=facts, counterfactuals=()
    )


def explain_record(process: ProcessRecord, history: ProcessHistory) -> Explanation:
    """Explains a process's outcome from its record and history."""
    spending, income = _rates(process, history)
    if process.metered_by or process.vm or process.gpu:
        rule, facts = (
            explain_linux_process.rule(process),
            explain_linux_process.what_happened(process),
        )
        if process.results or process.beliefs:
            facts.append(f"It {_earnings_text(process)}.")
        facts.extend(_information_facts(process))
        alternatives = explain_linux_process.counterfactuals(process, spending)
    else:
        rule, facts = RULES[process.outcome], _describe_exit(process)
        if job_models(process):  # Recovery does not know how a lost command was metered.
            facts += explain_linux_process.describe_model_calls(process)
        alternatives = _counterfactuals(process, spending, income)
    if process.sandboxes is not None:
        part, used = joules(process.sandboxes.used_uj), joules(process.used_uj)
        facts.append(f"Its sandboxes used {part} of the job's {used}.")
    if history.refused:
        subject = format_count(history.refused, "result was", "results were")
        facts.append(f"{subject} rejected. Most recent reason: {history.refused_why}.")
    if history.repeated_ns is not None:
        facts.append(
            f"Starting at {format_elapsed(history.repeated_ns)}, the process repeated earlier "
            f"output at least {format_count(history.repeated, 'time')}. Because it has no sponsor, "
            "the repetition lowered the weight of its bids."
        )
    return Explanation(
        process=process.name,
        outcome=process.outcome,
        cause=process.cause,
        reason=process.reason,
        exit_code=process.exit_code,
        lived_ns=process.died_ns - process.born_ns,
        died_ns=process.died_ns if history.died_ns is None else history.died_ns,
        rule=START_RULE if process.cause == "start_failed" else rule,
        what_happened=tuple(facts),
        counterfactuals=tuple(alternatives),
        costs=_costs(process),
        opening_credits=opening_credits(process),
        earned_credits=process.earned_credits,
        spending_uj_per_s=spending,
        income_uj_per_s=income,
        last=_last_samples(history),
        balances=tuple((sample.t_ns, sample.balance_credits) for sample in history.samples),
    )


def _last_samples(history: ProcessHistory) -> tuple[Sample, ...]:
    """Returns the last samples taken while a process ran, followed by its final sample."""
    if history.final is None or history.final in history.last:
        return tuple(history.last)
    return (*history.last, history.final)


def opening_credits(process: ProcessRecord) -> int:
    """Returns a process's total funding: initial funds, top-ups and net transfers.

    Derived from the identity funded + earned = paid + stakes lost + returned. A stake is the
    collateral that a process puts up for a prediction.
    """
    out = process.paid_credits + process.stake_lost_credits + process.returned_credits
    return max(out - process.earned_credits, 0)


def explanation_json(explanation: Explanation) -> dict[str, JsonValue]:
    from maxwell.records.json_integers import to_json

    data = to_json(msgspec.to_builtins(explanation))
    assert isinstance(data, dict)
    del data["exit_code"]
    data["balances"] = [[str(t_ns), str(credits)] for t_ns, credits in explanation.balances]
    return data


def _costs(process: ProcessRecord) -> tuple[Cost, ...]:
    kinds = (
        ("joules burned", process.energy_uj - process.uncollected_uj),
        ("premium of the auction", process.premium_credits),
        ("rent", process.rent_credits),
        ("erasure tax", process.tax_credits),
        ("admission", process.admission_credits),
        ("model calls" if process.models else "outbound requests", process.request_credits),
    )
    total = sum(credits for _, credits in kinds)
    costs = [Cost(name, credits, credits / total if total else 0.0) for name, credits in kinds]
    shown = [cost for cost in costs if cost.ratio >= SHOWN_COSTS_MIN_RATIO]
    return tuple(sorted(shown, key=lambda cost: -cost.credits))


def _rates(process: ProcessRecord, history: ProcessHistory) -> tuple[int, int]:
    """Estimates a process's spending and income before exit, in credits per second.

    Income is averaged over the process's lifetime because rewards arrive in bursts. Spending is
    energy use times mean price over the last `RATE_WINDOW_NS`, plus rent.
    """
    lifetime_ns = process.died_ns - process.born_ns
    if lifetime_ns <= 0:
        return 0, 0
    income = process.earned_credits * NS_PER_S // lifetime_ns
    ended_ns = process.died_ns if history.died_ns is None else history.died_ns
    window = [s for s in history.samples if s.t_ns >= ended_ns - RATE_WINDOW_NS]
    # A nearly bankrupt process pays only rent, so exclude the samples from that period.
    runway = _rent_per_s(process)  # The balance that pays for one more second of rent.
    window = [s for s in window if s.balance_credits > 2 * runway] or window
    if len(window) >= 2 and window[-1].t_ns > window[0].t_ns:
        span_ns = window[-1].t_ns - window[0].t_ns
        burned = window[-1].energy_uj - window[0].energy_uj
        prices = sum(sample.price_ppm for sample in window) // len(window)
        return burned * prices // 1_000_000 * NS_PER_S // span_ns + runway, income
    return process.paid_credits * NS_PER_S // lifetime_ns, income


def _rent_per_s(process: ProcessRecord) -> int:
    """Returns a process's mean memory rent in credits per second, including unpaid rent.

    A process must keep one second of rent in its balance, so this is also the size of that reserve.
    """
    lifetime_ns = process.died_ns - process.born_ns
    if lifetime_ns <= 0:
        return RENT_CREDITS_PER_S
    return (process.rent_credits + process.rent_unpaid) * NS_PER_S // lifetime_ns


def _describe_exit(process: ProcessRecord) -> list[str]:
    lifetime = format_elapsed(process.died_ns - process.born_ns)
    used = joules(process.energy_uj)
    facts: list[str] = []
    if process.died_ns <= process.born_ns and process.slices == 0:
        reason = process.reason or "no reason was recorded"
        return [f"The process did not run ({reason})."]
    if process.outcome == "bankrupt":
        if process.tax_unpaid and not process.rent_unpaid:
            facts.append(
                f"After {lifetime}, the process could not pay its erasure tax. It was "
                f"{format_count(process.tax_unpaid, 'credit')} short."
            )
        elif process.rent_unpaid:
            facts.append(
                f"After {lifetime}, the process could not pay its memory rent of about "
                f"{_rent_per_s(process):,} credits/s (peak memory "
                f"{format_bytes(process.memory_bytes_max)}). It was "
                f"{format_count(process.rent_unpaid, 'credit')} short."
            )
        else:
            facts.append(f"The process was stopped after {lifetime}.")
        facts.append(
            f"It received {joules(opening_credits(process))} in funding and "
            f"{_earnings_text(process)}. It paid {joules(process.paid_credits)} in total and used "
            f"{used} of energy."
        )
    else:
        facts.append(
            f"The process ran for {lifetime} and used {used} in "
            f"{format_count(process.slices, 'time slice')}. It paid {joules(process.paid_credits)} "
            f"and {_earnings_text(process)}; {joules(process.returned_credits)} was refunded."
        )
    facts.extend(_information_facts(process))
    facts += _erasure_facts(process)
    if process.slices == 0:
        facts.append(
            f"It never won any CPU time. Its last bid was {price(process.last_bid_ppm)} credits/µJ."
        )
    if process.uncollected_uj:
        facts.append(
            f"It could not pay for {joules(process.uncollected_uj)} of its last time slice."
        )
    if process.requests:
        facts.append(
            f"It made {format_count(process.requests, 'outbound request')} for "
            f"{joules(process.request_credits)}."
        )
    if process.inference_uj or process.proof_uj:
        facts.append(_inferences(process))
    facts += explain_linux_process.describe_replies(process)
    if process.stdout_lost_bytes:
        facts.append(f"{format_bytes(process.stdout_lost_bytes)} of its output was dropped.")
    if process.unsupported_calls:
        facts.append(
            f"It called unsupported WASI functions: {', '.join(process.unsupported_calls)}."
        )
    return facts


def _inferences(process: ProcessRecord) -> str:
    """Describes a process's inferences and proofs, and the payments for them."""
    text = (
        f"The host used {joules(process.inference_uj)} to run "
        f"{format_count(process.inferences, 'inference')} and {joules(process.proof_uj)} for "
        "proving and verification"
    )
    if process.inference_uj:
        text += f" ({significant(process.proof_uj / process.inference_uj)} times as much)"
    text += f". Claims: {process.claims_paid:,} paid"
    return f"{text}, {process.claims_refused:,} rejected." if process.claims_refused else f"{text}."


def _erasure_facts(process: ProcessRecord) -> list[str]:
    """Describes how much data a process erased, in which ways, and the tax charged for that.

    Returns an empty list if it paid no erasure tax, or neither freed nor discarded data.
    """
    if process.tax_credits == 0 or process.freed_bits + process.discarded_bits == 0:
        return []
    left_bits = process.erased_bits - process.freed_bits - process.discarded_bits
    return [
        f"It paid {joules(process.tax_credits)} of erasure tax on "
        f"{format_bytes(process.erased_bits // 8)}: {format_bytes(process.freed_bits // 8)} "
        f"freed, {format_bytes(process.discarded_bits // 8)} discarded and "
        f"{format_bytes(left_bits // 8)} still in use at exit."
    ]


def _earnings_text(process: ProcessRecord) -> str:
    if process.earned_credits == 0:
        return "earned nothing"
    results = format_count(process.results, "result")
    sources = [results] if process.results or not process.beliefs else []
    if process.information_credits:
        sources.append(f"{bits(process.bits_q32)} bits")
    return f"earned {joules(process.earned_credits)} for {' and '.join(sources)}"


def _information_facts(process: ProcessRecord) -> list[str]:
    """Describes the information score, in bits, of the predictions and results of a process."""
    facts: list[str] = []
    rate = bits(process.bits_q32 * 1_000_000 // max(process.total_energy_uj, 1))
    per_joule = f", {rate} bits/J" if process.bits_q32 > 0 else ""
    if process.bits_q32 and not process.beliefs:
        facts.append(
            f"Its {format_count(process.results, 'result')} scored {bits(process.bits_q32)} bits "
            f"relative to the reward's baseline{per_joule}."
        )
    if process.beliefs:
        lost = (
            f"; it forfeited {joules(process.stake_lost_credits)} of collateral to the sponsor"
            if process.stake_lost_credits
            else ""
        )
        facts.append(
            f"Its predictions of {format_count(process.beliefs, 'outcome')} scored "
            f"{bits(process.bits_q32)} bits relative to the public baseline{per_joule}{lost}."
        )
    if process.beliefs_refused:
        subject = format_count(process.beliefs_refused, "prediction was", "predictions were")
        facts.append(f"{subject} rejected.")
    return facts


def _counterfactuals(process: ProcessRecord, spending: int, income: int) -> list[str]:
    """Suggests changes that would have altered a process's outcome."""
    if process.died_ns <= process.born_ns:
        return []
    if process.outcome == "bankrupt":
        return _bankruptcy_advice(process, spending, income)
    if process.outcome == "out_of_memory":
        return [
            f"Increase `memory_max`. Peak memory was {format_bytes(process.memory_bytes_max)}.",
            "Increase `funds` if the balance cannot cover more memory. Each MiB requires a "
            f"deposit of 4,096 credits and {RENT_CREDITS_PER_MIB_S} credits of reserved rent.",
        ]
    if process.outcome == "deadline":
        left = joules(process.returned_credits)
        return [
            f"The process ran out of time with {left} left. Increase `duration` or `deadline`, "
            "or raise its bid to get more CPU time."
        ]
    return []


def _bankruptcy_advice(process: ProcessRecord, spending: int, income: int) -> list[str]:
    """Suggests ways to avoid the bankruptcy, with the cost of each."""
    net = spending - income  # The credits that the balance lost per second.
    if net <= 0:
        return []
    extra = _round_joules(max(opening_credits(process) // 4, 1_000_000))
    key = "energy_max" if process.cause == "energy_max" else "funds"
    less_income = f", minus {joules(income)}/s of income" if income else ""
    texts = [
        f"Budget: adding {joules(extra)} to `{key}` would last another "
        f"{format_elapsed(extra * NS_PER_S // net)} at the final spending rate of "
        f"{joules(spending)}/s{less_income}.",
        f"Income: {joules(spending)}/s in rewards would cover its costs; "
        f"it earned {f'{joules(income)}/s' if income else 'nothing'}.",
    ]
    # Each further change is mentioned only if it saves over a twentieth of the bill.
    memory_rent = max(_rent_per_s(process) - RENT_CREDITS_PER_S, 0)
    rent_uj = memory_rent * (process.died_ns - process.born_ns) // NS_PER_S // 2
    saved_uj = rent_uj + process.tax_credits // 2
    memory_matters = memory_rent > 0 and saved_uj * 20 > process.paid_credits
    if memory_matters:
        half = format_bytes(memory_rent * MIB // RENT_CREDITS_PER_MIB_S // 2)
        gained = saved_uj * NS_PER_S // max(net - memory_rent // 2, 1)
        texts.append(
            f"Memory: using {half} less (half of the average) would save {joules(rent_uj)} of "
            f"rent and {joules(process.tax_credits // 2)} of erasure tax, enough for another "
            f"{format_elapsed(gained)}."
        )
    freed_uj = min(process.freed_bits // 2048, process.tax_credits)  # The tax is 4 credits per KiB.
    if freed_uj * 20 > process.paid_credits:
        gained = freed_uj * NS_PER_S // net
        texts.append(
            "Allocation: reusing buffers instead of freeing "
            f"{format_bytes(process.freed_bits // 8)} would save up to {joules(freed_uj)} of "
            f"erasure tax, enough for another {format_elapsed(gained)}."
        )
    if process.premium_credits * 20 > process.paid_credits:
        gained = process.premium_credits * NS_PER_S // net
        texts.append(
            f"Bid: bidding the minimum price would save up to {joules(process.premium_credits)} "
            f"of auction premium, enough for another {format_elapsed(gained)}, but the process "
            "would get less CPU time per second."
        )
    if not memory_matters and spending > 2 * _rent_per_s(process):
        idle = process.paid_credits * NS_PER_S // max(_rent_per_s(process), 1)
        texts.append(
            "Sleep: a sleeping process pays only rent, so the same budget would last "
            f"{format_elapsed(idle)}."
        )
    return texts


def _round_joules(uj: int) -> int:
    """Rounds down to one significant digit, so that suggested amounts are round numbers."""
    step = 10 ** (len(str(uj)) - 1)
    return uj // step * step
