// Reads the report's data, whose records are in contents.py, and keeps the view's state in the URL's fragment.
"use strict";

// Spells out the characters that a browser would hide, or that would reorder the text around them.
function visible(text) {
  return text.replaceAll("\r\n", "\n").replace(/[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, character => {
    const code = character.charCodeAt(0).toString(16);
    return code.length > 2 ? `\\u${code}` : `\\x${code.padStart(2, "0")}`;
  });
}

const readUsage = ([calls, cost_microusd, unconfirmed_microusd, energy_uj]) => ({ calls, cost_microusd, unconfirmed_microusd, energy_uj });

// These two restore the default values, which the data omits.
function readAttempt({ step = 0, failure = "", error = "", reason = "", grade = null, is_deciding = true, answer = "", errors = "", judge_output = "", transcript = [], ...rest }) {
  return { ...rest, step, failure, error, reason, grade, is_deciding, answer, errors, judge_output, transcript, usage: readUsage(rest.usage) };
}

function readRun({ variant = 0, repetition = 1, grade = null, reason = "", attempts = [], ...rest }) {
  return { ...rest, variant, repetition, grade, reason, attempts: attempts.map(readAttempt), usage: readUsage(rest.usage) };
}

const summary = JSON.parse($("summary-data").textContent, (_, value) => typeof value === "string" ? visible(value) : value);

function readTasks() {
  const data = $("task-data");
  data.remove();
  return JSON.parse(data.textContent).map(task => ({ ...task, runs: task.runs.map(readRun) }));
}

// A text is a string or, if it was shortened, its start, the number of missing characters and its end.
const textParts = text => typeof text === "string" ? [text] : [text[0], text[2]];
const PREVIEW_CHARS_MAX = 200;
const preview = text => visible(textParts(text)[0].slice(0, PREVIEW_CHARS_MAX));

function textBlock(text) {
  const block = make("pre");
  if (typeof text === "string") block.append(text ? visible(text.replace(/\r?\n$/, "")) : make("span", "quiet", "(empty)"));
  else block.append(visible(text[0]), make("span", "gap", `… ${integer(text[1])} characters left out …`), visible(text[2]));
  return block;
}

const parameter = name => new URLSearchParams(location.hash.slice(1)).get(name) ?? "";

function navigate(changes) {
  const state = new URLSearchParams(location.hash.slice(1));
  for (const [name, value] of Object.entries(changes)) value ? state.set(name, value) : state.delete(name);
  history.replaceState(null, "", `${location.href.split("#")[0]}#${state}`);
  dispatchEvent(new Event("hashchange"));
}

const SCORES = ["solved", "unsolved", "unscored"];
const SCORE_MARKS = { solved: "✓", unsolved: "✗", unscored: "?" };
const verdictBadge = (score, text = score) => make("span", `verdict ${score}`, `${SCORE_MARKS[score]} ${scoreName(text, summary.status.batch)}`);
const decidingAttempt = run => run.attempts.find(attempt => attempt.is_deciding);
// The way in which a run is unsolved, or else its score.
const labelOf = run => run.score === "unsolved" && decidingAttempt(run)?.failure || run.score;
const hasVerdict = (run, verdict) => [run.score, labelOf(run)].includes(verdict);
const countOf = (runs, score) => runs.filter(run => run.score === score).length;
// The name that `why`, `logs` and `calls` take. Its number counts runs, so it can differ from the task's.
const jobName = run => visible(run.name.split("@")[0]);
const runsOf = (task, variant) => task.runs.filter(run => run.variant === variant);

function meanGrade(runs) {
  const grades = runs.map(run => run.grade).filter(grade => grade !== null);
  return grades.length ? grades.reduce((sum, grade) => sum + grade) / grades.length : null;
}
