// Describes a batch's score, failures and costs, as `maxwell why` does.
"use strict";
// assembly.py replaces the placeholder with CAUSE_WORDS from maxwell/observe/batch_explanation.py.
const CAUSE_WORDS = __CAUSE_WORDS__;

// These three follow maxwell/observe/batch_scores.py.
function taskNames(group, count) {
  const names = Object.values(group?.names ?? {}), more = count - names.length;
  return names.length ? ` (${names.join(", ")}${more > 0 ? ` and ${integer(more)} more` : ""})` : "";
}

function scoreText({ scores, score_counts: counts, columns, has_judge }) {
  if (!scores || !(columns.length || has_judge || scores.extra_tries)) return "";
  const text = ["solved", "unsolved", "unscored"]
    .map(score => `${integer(counts[score])} ${score}${taskNames(scores[score], counts[score])}`).join(", ");
  if (!scores.extra_tries) return text;
  const tries = scores.extra_tries === 1 ? "extra try" : `${integer(scores.extra_tries)} extra tries`;
  return `${text}; ${integer(counts.solved_without_extra_tries)} solved without the ${tries}`;
}

function lossText({ scores }) {
  const group = scores?.not_judged_again;
  if (!group?.count) return "";
  const tasks = `${integer(group.count)} ${group.count === 1 ? "task" : "tasks"}${taskNames(group, group.count)}`;
  return `An attempt of ${tasks} could not be judged again: ${Object.keys(group.causes ?? {}).join(" or ")}`;
}

// Relates the total of the charts and tasks to the metered energy in the lists.
function energyParts(batch) {
  const total = Number(batch.used_uj), metered = Number(batch.energy_uj), calls = modelTotal(batch, "energy_uj");
  const parts = [[metered, "metered"], [calls, `for model calls${unconfirmedMark(energy, modelTotal(batch, "unconfirmed_uj"))}`], [total - metered - calls, "of memory rent and other charges"]];
  const texts = parts.filter(([amount]) => amount > 0).map(([amount, words]) => `${energy(amount)} ${words}`);
  return total ? `Used ${energy(total)}: ${texts.join(", ")}` : "";
}

const confirmedEnergy = batch => batch.used_uj ? Math.max(0, Number(batch.used_uj) - modelTotal(batch, "unconfirmed_uj")) : Number(batch.energy_uj);

// This follows maxwell/observe/batch_explanation.py.
function batchDetails(batch) {
  const progress = batch.batch, spent = modelTotal(batch, "cost_microusd");
  const confirmed = spent - modelTotal(batch, "unconfirmed_microusd");
  const used = confirmedEnergy(batch);
  const cancelled = progress.cancelled - (progress.omitted ?? 0);
  const limit = progress.total_spend_max_microusd, bits = Number(batch.bits_q32) / 2 ** 32;
  const largestFirst = groups => Object.entries(groups ?? {}).sort((a, b) => b[1] - a[1]);
  const waitedFor = kind => ({ funds: "funds", account: "the account's unreachable node", overload: "an overloaded provider" })[kind] ?? `the limit on ${kind.replaceAll("_", " ")}`;
  return [
    lossText(progress),
    ...largestFirst(progress.failures).map(([cause, count]) => `${integer(count)} ${cause === "loop" ? "" : "failed: "}${CAUSE_WORDS[cause] ?? cause}`),
    ...largestFirst(progress.avoided_nodes).map(([node, count]) => `${integer(count)} in a row failed on node ${node}, which the batch avoids if it can`),
    progress.omitted && `${integer(progress.omitted)} left for maxwell resume`,
    cancelled && `${integer(cancelled)} cancelled: ${batch.reason ?? "the batch is ending"}`,
    progress.skipped && `${integer(progress.skipped)} skipped: not needed for the pick, which can be wrong`,
    (spent || limit) && `Spent ${money(spent)}${limit ? ` of ${money(Number(limit))}${batch.has_soft_limit ? " (soft limit)" : ""}` : ""}${confirmedSplit(batch)}`,
    energyParts(batch),
    progress.succeeded && `Per successful task: ${spent ? `${money(confirmed / progress.succeeded)} and ` : ""}${energy(used / progress.succeeded)}`,
    bits && used && `Verified ${round(bits)} bits, or ${round(bits / used * 1e6)} bits per joule`,
    ...largestFirst(progress.delays_ns).map(([kind, ns]) => `Time lost to ${waitedFor(kind)}: ${duration(Number(ns) / 1e6)}, summed over calls`),
  ].filter(Boolean);
}
