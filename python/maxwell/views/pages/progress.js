// Describes a batch's score, failures and costs, as `maxwell why` does.
"use strict";
// assembly.py replaces the placeholder with CAUSE_WORDS from maxwell/views/status_text.py.
const CAUSE_WORDS = __CAUSE_WORDS__;
const BY_CAUSE = 3;  // As in maxwell/records/task_results.py.

// These four follow maxwell/batch/views/scores.py.
function taskNames(group) {
  const names = Object.values(group.names ?? {}), more = group.count - names.length;
  return names.length ? ` (${names.join(", ")}${more > 0 ? ` and ${integer(more)} more` : ""})` : "";
}

function runCounts({ count, tasks_max: pilot, succeeded: solved, failed, cancelled, skipped = 0, active, queued, scores }) {
  const unsolved = scores?.unsolved.count ?? 0, outsidePilot = pilot ? count - pilot : 0;
  return { solved, unsolved, unscored: failed - unsolved + cancelled - outsidePilot, skipped, active, queued };
}

// These follow is_unjudged and solved_text in maxwell/batch/views/scores.py.
const isUnjudged = progress => Boolean(progress.has_exact_values) && !progress.has_judge;
const scoreName = (score, progress) => score === "solved" && isUnjudged(progress) ? "succeeded (not judged)" : score;

function scoreText(progress) {
  const text = Object.entries(runCounts(progress)).filter(([, count], place) => count || place < 3)
    .map(([key, count]) => `${integer(count)} ${count ? scoreName(key, progress) : key}`).join(", ");
  const extra = progress.scores?.extra_tries;
  if (!extra) return text;
  const tries = extra === 1 ? "extra try" : `${integer(extra)} extra tries`;
  return `${text}; ${integer(progress.score_counts.solved_without_extra_tries)} solved without the ${tries}`;
}

function lossText({ scores }) {
  const group = scores?.not_judged_again;
  if (!group?.count) return "";
  const tasks = `${integer(group.count)} ${group.count === 1 ? "task" : "tasks"}${taskNames(group)}`;
  return `An attempt of ${tasks} could not be judged again: ${Object.keys(group.causes ?? {}).join(" or ")}`;
}

const largestFirst = groups => Object.entries(groups ?? {}).sort((a, b) => b[1] - a[1]);

// This follows maxwell/batch/views/failures.py.
function failureLines(progress) {
  const groups = ["unsolved", "unscored"].flatMap(score => (progress.scores?.[score].failures ?? []).map(group => ({ ...group, score })));
  if (groups.reduce((sum, group) => sum + group.count, 0) !== progress.failed) {
    return largestFirst(progress.failures).map(([cause, count]) => `not solved: ${integer(count)} × ${CAUSE_WORDS[cause] ?? cause}`);
  }
  return groups.map(group => {
    if (group.folds === BY_CAUSE && group.count > 1) {  // Its texts are those of only one task.
      return `${group.score}: ${integer(group.count)} × ${CAUSE_WORDS[group.cause] ?? group.cause}, with various errors${taskNames(group)}`;
    }
    const text = [group.reason || (CAUSE_WORDS[group.cause] ?? group.cause), group.error].filter(Boolean).join(": ");
    return `${group.score}: ${integer(group.count)} × ${text}${group.folds && group.count > 1 ? ", and similar" : ""}${taskNames(group)}`;
  });
}

// Relates the total of the charts and tasks to the metered energy in the lists.
function energyParts(batch) {
  const total = Number(batch.used_uj), metered = Number(batch.energy_uj), calls = modelTotal(batch, "energy_uj");
  const parts = [[metered, "metered"], [calls, `for model calls${unconfirmedMark(energy, modelTotal(batch, "unconfirmed_uj"))}`], [total - metered - calls, "of memory rent and other charges"]];
  const texts = parts.filter(([amount]) => amount > 0).map(([amount, words]) => `${energy(amount)} ${words}`);
  return total ? `Used ${energy(total)}: ${texts.join(", ")}` : "";
}

const confirmedEnergy = batch => batch.used_uj ? Math.max(0, Number(batch.used_uj) - modelTotal(batch, "unconfirmed_uj")) : Number(batch.energy_uj);

// This follows maxwell/batch/views/explanation.py.
function batchDetails(batch) {
  const progress = batch.batch, spent = modelTotal(batch, "cost_microusd");
  const confirmed = spent - modelTotal(batch, "unconfirmed_microusd");
  const used = confirmedEnergy(batch);
  const limit = progress.total_spend_max_microusd, bits = Number(batch.bits_q32) / 2 ** 32;
  const waitedFor = kind => ({ funds: "funds", account: "the account's unreachable node", overload: "an overloaded provider" })[kind] ?? `the limit on ${kind.replaceAll("_", " ")}`;
  return [
    lossText(progress),
    ...largestFirst(progress.avoided_nodes).map(([node, count]) => `${integer(count)} in a row failed on node ${node}, which the batch avoids if it can`),
    progress.skipped && `skipped: ${integer(progress.skipped)} × not needed for the pick, which can be wrong`,
    (spent || limit) && `Spent ${money(spent)}${limit ? ` of ${money(Number(limit))}${batch.has_soft_limit ? " (soft limit)" : ""}` : ""}${confirmedSplit(batch)}`,
    energyParts(batch),
    progress.succeeded && `Per ${isUnjudged(progress) ? "success" : "solved task"}: ${spent ? `${money(confirmed / progress.succeeded)} and ` : ""}${energy(used / progress.succeeded)}`,
    bits && used && `Verified ${round(bits)} bits, or ${round(bits / used * 1e6)} bits per joule`,
    ...largestFirst(progress.delays_ns).map(([kind, ns]) => `Time lost to ${waitedFor(kind)}: ${duration(Number(ns) / 1e6)}, summed over calls`),
  ].filter(Boolean);
}
