// Lists, filters and opens a report's tasks. Only one page of them is in the document.
"use strict";
const TASKS_PER_PAGE = 50, VARIANT_COLUMNS_MAX = 6, VARIANT_COLUMN_PX = 200;
const FILTERS = ["text", "verdict", "variant"];
const tasks = readTasks();

// Compares the scored runs of each variant or, if nothing varies, each repetition.
function hasDisagreement(task) {
  const scored = task.runs.filter(run => run.score !== "unscored"), groups = new Map();
  for (const run of scored) {
    const key = summary.variants.length > 1 ? run.variant : run.repetition;
    groups.set(key, groups.get(key) ?? []).get(key).push(run);
  }
  const results = [...groups.values()].map(runs => `${countOf(runs, "solved") / runs.length} ${meanGrade(runs)?.toPrecision(12)}`);
  return new Set(results).size > 1;
}

function* textsOf(task, runs) {
  yield task.id;
  yield* task.values;
  for (const run of runs) {
    yield* [run.name, run.reason];
    for (const attempt of run.attempts) {
      yield* [attempt.reason, attempt.answer, attempt.errors, attempt.judge_output];
      for (const [, title, text] of attempt.transcript) yield* [title, text];
    }
  }
}

function containsMatch(texts, pattern) {
  for (const text of texts) if (textParts(text).some(part => pattern.test(part))) return true;
  return false;
}

// The verdict and the text must belong to the same run of the chosen variant.
function filteredTasks() {
  const [text, verdict, variant] = FILTERS.map(id => $(id).value), mustDisagree = $("disagree").checked;
  const pattern = new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "i");
  return tasks.filter(task => {
    const runs = task.runs.filter(run => (!verdict || hasVerdict(run, verdict)) && (!variant || run.variant === Number(variant)));
    return runs.length && (!mustDisagree || hasDisagreement(task)) && (!text || containsMatch(textsOf(task, runs), pattern));
  });
}

function resultBadge(runs) {
  const [solved, unsolved, unscored] = SCORES.map(score => countOf(runs, score));
  if (runs.length === 1) return verdictBadge(runs[0].score, labelOf(runs[0]));
  if (unscored === runs.length) return verdictBadge("unscored");
  const text = `${solved} of ${solved + unsolved}`;
  if (solved && unsolved) return make("span", "verdict mixed", text);
  return verdictBadge(solved ? "solved" : "unsolved", text);
}

function resultCell(runs) {
  const cell = make("td", "result"), grade = meanGrade(runs);
  if (!runs.length) return cell;
  cell.append(resultBadge(runs), grade === null ? "" : ` ${gradeNumber(grade)}`);
  const extra = runs.filter(run => run.is_solved_by_extra_try).length, unscored = countOf(runs, "unscored");
  if (extra) cell.append(make("small", "", runs.length > 1 ? ` ${extra} by extra tries` : " by an extra try"));
  if (unscored && unscored < runs.length) cell.append(make("small", "", ` ${unscored} unscored`));
  if (runs.length === 1) cell.append(" ", ...errorLine(runs[0]), make("small", "job", jobName(runs[0])));
  else cell.append(...failureCounts(runs).map(([label, count]) => make("small", "", ` ${count} × ${label}`)));
  return cell;
}

function errorLine(run) {
  const error = run.score === "solved" ? "" : preview(decidingAttempt(run)?.error ?? "");
  return error ? [Object.assign(make("small", "error", `${error} `), { title: error })] : [];
}

// Returns each way in which some runs are unsolved with its count, the most frequent first.
function failureCounts(runs) {
  const counts = new Map();
  for (const label of runs.filter(run => run.score === "unsolved").map(labelOf)) counts.set(label, 1 + (counts.get(label) ?? 0));
  return [...counts].sort((a, b) => b[1] - a[1]);
}

// Returns the title and the runs of each column of results. Variants that do not fit share one.
function resultColumns() {
  const column = variant => ({ title: summary.variants[variant], runs: task => runsOf(task, variant) });
  const count = summary.variants.length, room = Math.min(VARIANT_COLUMNS_MAX, innerWidth / VARIANT_COLUMN_PX - 1);
  if (count > 1 && count <= room) return summary.variants.map((_, variant) => column(variant));
  if ($("variant").value) return [column(Number($("variant").value))];
  return [{ title: count > 1 || summary.has_repetitions ? "Solved" : "Verdict", runs: task => task.runs }];
}

class TaskList {
  pager = new Pager("tasks", TASKS_PER_PAGE);
  hasDollars = modelTotal(summary.status, "cost_microusd") > 0;
  // Each task's answer fits in the list only if the task has one run.
  hasAnswers = summary.variants.length === 1 && !summary.has_repetitions;
  // The position of the column that describes a task in the list, or -1.
  described = summary.columns.indexOf(summary.input_column);
  opened = new Set();
  painted = "";

  paint() {
    const columns = resultColumns();
    const state = JSON.stringify([...FILTERS, "disagree", "tasks-page"].map(parameter).concat(columns.length));
    if (state === this.painted) return;
    this.painted = state;
    const found = filteredTasks(), shown = this.pager.slice(found);
    setText($("tasks-count"), (found.length < tasks.length ? `${integer(found.length)} of ` : "") + integer(tasks.length));
    $("tasks").hidden = !found.length;
    $("no-tasks").hidden = found.length > 0;
    $("tasks").classList.toggle("long-ids", shown.some(task => task.id.length > 8));
    $("tasks").tHead.replaceChildren(this.titles(columns));
    $("tasks").tBodies[0].replaceChildren();
    for (const task of shown) this.addRow(task, columns);
  }

  titles(columns) {
    const title = (style, text) => Object.assign(make("th", style, text), { scope: "col", title: text });
    const row = make("tr");
    row.append(
      title("id", "Task"),
      title("", summary.input_column),
      ...this.hasAnswers ? [title("more", "Answer")] : [],
      ...columns.map(column => title("result", column.title)),
      title("number more", this.hasDollars ? "Model cost" : "Energy"),
    );
    return row;
  }

  addRow(task, columns) {
    const row = $("tasks").tBodies[0].appendChild(make("tr", "task")), button = make("button", "", preview(task.id));
    const total = key => task.runs.reduce((sum, run) => sum + run.usage[key], 0);
    const answer = decidingAttempt(task.runs[0])?.answer ?? "";
    button.title = button.textContent;
    row.appendChild(make("td", "id")).append(button);
    row.append(
      make("td", "", preview(task.values[this.described] ?? "")),
      ...this.hasAnswers ? [make("td", "more", preview(answer))] : [],
      ...columns.map(column => resultCell(column.runs(task))),
      make("td", "number more", this.hasDollars ? money(total("cost_microusd")) : energy(total("energy_uj"))),
    );
    row.addEventListener("click", () => {
      if (!this.opened.delete(task)) this.opened.add(task);
      this.paintDetails(task, row);
    });
    this.paintDetails(task, row);
  }

  paintDetails(task, row) {
    const isOpen = this.opened.has(task);
    row.classList.toggle("open", isOpen);
    row.querySelector("button").ariaExpanded = String(isOpen);
    if (row.nextSibling?.className === "opened") row.nextSibling.remove();
    if (!isOpen) return;
    const details = make("tr", "opened"), cell = details.appendChild(make("td"));
    cell.colSpan = [...row.cells].filter(one => one.checkVisibility()).length;
    cell.append(...taskDetails(task));
    row.after(details);
  }
}

function applyUrl() {
  for (const id of FILTERS) {
    if ($(id).value !== parameter(id)) $(id).value = parameter(id);
    if ($(id).selectedIndex < 0) $(id).value = "";
  }
  $("disagree").checked = Boolean(parameter("disagree"));
  taskList.paint();
}

const taskList = new TaskList(), hasVariants = summary.variants.length > 1;
const failureLabels = failureCounts(tasks.flatMap(task => task.runs)).map(([label]) => label).filter(label => label !== "unsolved");
$("verdict").lastElementChild.before(...failureLabels.map(label => Object.assign(make("option", "", `unsolved: ${label}`), { value: label })));
$("variant").hidden = !hasVariants;
$("variant").append(...summary.variants.map((label, variant) => Object.assign(make("option", "", label), { value: variant })));
$("disagree").parentElement.hidden = !hasVariants && !summary.has_repetitions;
if (!hasVariants) setText($("disagree").nextElementSibling, "Repetitions disagree");
for (const id of FILTERS) $(id).addEventListener("input", () => navigate({ [id]: $(id).value, "tasks-page": "" }));
$("disagree").addEventListener("change", () => navigate({ disagree: $("disagree").checked ? "1" : "", "tasks-page": "" }));
addEventListener("hashchange", applyUrl);
addEventListener("resize", () => taskList.paint());
// The style sheet hides some columns of a narrow page, which changes how many an opened task spans.
matchMedia("(max-width: 48rem)").addEventListener("change", () => {
  taskList.painted = "";
  taskList.paint();
});
applyUrl();
