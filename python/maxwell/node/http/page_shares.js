// Shows what judged batches solve for their cost, and how they share a scarce resource.
// This follows maxwell/batch/views/shares.py, whose phrases web_ui.py inserts.
"use strict";
const SHARE_WORDS = __SHARE_WORDS__;

const isBehind = ({ batch }) => batch.standing?.weight_ppm < 1e6;
const isWeighedInDollars = ({ batch }) => batch.standing?.resource === "dollars";
const leaderName = standing => standing.leader?.split("@")[0] || SHARE_WORDS.unnamed;
const perMillion = (solved, used) => Number(used) ? (solved * 1e6 / Number(used)).toLocaleString("en-US", { maximumSignificantDigits: 3 }) : "";

// This follows maxwell/records/energy_kind.py.
const DEFAULT_ESTIMATE_FACTOR = 20;
function restsOnDefault({ models = [], used_uj: used }) {
  const unlisted = { models: models.filter(model => model.energy_kind === "default_estimate") };
  return DEFAULT_ESTIMATE_FACTOR * modelTotal(unlisted, "energy_uj") > Number(used);
}

function perJoule(process) {
  const { standing, has_judge: hasJudge } = process.batch;
  if (standing && !isWeighedInDollars(process)) return perMillion(standing.solved, standing.used);
  return hasJudge && !restsOnDefault(process) ? perMillion(process.results, confirmedEnergy(process)) : "";
}

const perDollar = process => isWeighedInDollars(process) ? perMillion(process.batch.standing.solved, process.batch.standing.used) : "";

function shareText({ batch: { standing } }) {
  const percent = standing?.share_ppm / 1e4;
  return standing ? `${percent.toFixed(percent && percent < 9.95 ? 1 : 0)} %` : "";
}

const resourceShareText = process => process.batch.standing ? `${shareText(process)} of ${SHARE_WORDS.resources[process.batch.standing.resource]}` : "";

function yieldText(process) {
  const { standing } = process.batch, unit = isWeighedInDollars(process) ? "dollar" : "joule";
  return `yields ${SHARE_WORDS.resources[standing.resource]} to ${leaderName(standing)}, which solves more per ${unit}`;
}

function batchWait(process) {
  if (process.outcome) return "";
  if (isBehind(process) && !process.paused_by_user) return yieldText(process);
  const limit = process.call_wait?.limit;
  if (!limit) return process.reason ?? "";
  const known = { power: "the cap on model power", overload: "an overloaded provider", slots: "a free slot" };
  return known[limit.binding] ?? `the limit on ${limit.binding.replaceAll("_", " ") || "requests"}`;
}

const overrideHint = `${SHARE_WORDS.override[0].toUpperCase()}${SHARE_WORDS.override.slice(1)}.`;

// These columns appear only while a listed batch has a value.
const SHARE_COLUMNS = [
  ["Solved/J", "number", perJoule], ["Solved/$", "number", perDollar], ["Share", "share", resourceShareText], ["Why it waits", "reason wait", batchWait],
].map(([title, style, value]) => ({ title, style, text: process => value(process) || "–", isNeeded: value }));

function shareDetails(process) {
  const { standing } = process.batch, joule = perJoule(process), dollar = perDollar(process);
  return [
    joule && `Results per joule: ${joule}${standing?.resource === "cpu" ? ", without model calls" : ""}`,
    dollar && `Results per dollar: ${dollar}`,
    standing && `Share of ${SHARE_WORDS.resources[standing.resource]}: ${shareText(process)}, among ${integer(standing.rivals + 1)} judged batches`,
    isBehind(process) ? `Its tasks wait because it ${yieldText(process)}. ${overrideHint}` : !process.outcome && process.reason && `It is ${process.reason}`,
  ].filter(Boolean);
}
