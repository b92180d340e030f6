// Shows what `maxwell why` and `maxwell report` say about a batch: its failures, costs and first tasks.
"use strict";
const TASKS_MAX = 200, TASK_COLUMNS_MAX = 6, TASK_VALUE_MAX = 60, TASKS_REFRESH_MS = 3e3;

// This follows TaskResult.score, and names the tasks that have not ended or never ran.
function taskLabel({ outcome, cause, history = [], has_step_left: hasStepLeft }) {
  if (outcome === "succeeded") return "solved";
  if (outcome !== "failed") return cause === "skipped" ? cause : outcome;
  if (hasStepLeft || history.some(attempt => attempt.work?.awaits_judge)) return "unscored";
  const isUnsolved = history.length ? history.at(-1).verdict === "unsolved" : ["exited", "trap", "timeout"].includes(cause);
  return isUnsolved ? "unsolved" : "unscored";
}

// This follows task_grade in maxwell/records/grades.py.
function taskGrade(result, floor) {
  const label = taskLabel(result), history = result.history ?? [];
  if (label === "solved") return history.find(attempt => attempt.verdict === "solved")?.grade ?? "–";
  return label === "unsolved" ? history.at(-1)?.grade ?? floor : "–";
}

class TaskView {
  // The batch on display, and the progress at which its tasks were last requested.
  batch = null;
  loaded = "";
  details = "";
  isLoading = false;

  constructor() {
    $("download").addEventListener("click", () => this.download(this.batch));
  }

  paint(batch) {
    if (this.batch && keyOf(this.batch) !== keyOf(batch)) {
      $("tasks").replaceChildren();
      setNotice($("download-error"), "");
    }
    this.batch = batch;
    const progress = batch.batch, unfinished = progress.cancelled && `${integer(progress.cancelled)} left for maxwell resume${batch.reason ? `: ${batch.reason}` : ""}`;
    const details = [...failureLines(progress), ...unfinished ? [unfinished] : [], ...shareDetails(batch), ...batchDetails(batch)];
    if (this.details !== details.join()) $("batch-details").replaceChildren(...details.map(line => make("li", "", line)));
    this.details = details.join();
    paintSteps(progress);
    $("task-list").hidden = !progress.columns?.length && !progress.earlier_successes && !progress.earlier_failures;
    const state = [keyOf(batch), ...BATCH_STATES.map(name => progress[name]), batch.used_uj].join();
    if (!$("task-list").hidden && state !== this.loaded && !this.isLoading) this.load(batch, state);
  }

  async load(batch, state) {
    this.isLoading = true;
    const stop = new AbortController(), tasks = [];
    let rest = "", problem = "";
    try {
      for await (const part of read(await request(`${processPath(batch)}/tasks`, { signal: stop.signal }))) {
        const lines = (rest + part).split("\n");
        rest = lines.pop();
        tasks.push(...lines.slice(0, TASKS_MAX - tasks.length).map(line => JSON.parse(line)));
        if (tasks.length === TASKS_MAX) break;
      }
      this.loaded = state;
    } catch (error) {
      problem = `: ${error.message}`;
    }
    stop.abort();
    if (keyOf(this.batch) === keyOf(batch)) this.paintTasks(batch, tasks, problem);
    setTimeout(() => { this.isLoading = false; paintSoon(); }, TASKS_REFRESH_MS);
  }

  paintTasks(batch, tasks, problem) {
    const columns = batch.batch.columns.slice(0, TASK_COLUMNS_MAX), count = batch.batch.count;
    const short = text => text.length > TASK_VALUE_MAX ? `${text.slice(0, TASK_VALUE_MAX - 1)}…` : text;
    const row = (tag, cells) => {
      const line = make("tr");
      line.append(...cells.map(text => make(tag, "", text)));
      return line;
    };
    const nodes = result => (result.history ?? []).map(attempt => attempt.node).filter(Boolean).join(", ");
    const ifPortable = tasks.some(task => nodes(task.result)) ? cell => [cell] : () => [];
    const ifGraded = batch.batch.is_graded ? cell => [cell] : () => [];
    const cells = ({ name, values, result }) => {
      const number = key => Number(result[key] ?? 0);
      return [name.split("@")[0], ...columns.map(column => short(values[column] ?? "")),
        scoreName(taskLabel(result), batch.batch), ...ifGraded(String(taskGrade(result, batch.batch.scores?.grade_floor ?? 0))), result.reason ?? "",
        integer(number("attempts")), integer(number("input_tokens") + number("output_tokens")),
        money(number("cost_microusd")) + unconfirmedMark(money, number("unconfirmed_microusd")),
        energy(number("energy_uj")) + unconfirmedMark(energy, number("unconfirmed_uj")),
        String(round(number("bits_q32") / 2 ** 32)), ...ifPortable(nodes(result))];
    };
    const titles = ["Job", ...columns, "Result", ...ifGraded("Grade"), "Cause", "Attempts", "Tokens", "Model cost", "Energy", "Verified bits", ...ifPortable("Nodes")];
    $("tasks").replaceChildren(row("th", titles), ...tasks.map(task => row("td", cells(task))));
    setText($("tasks-count"), (tasks.length < count ? `the first ${integer(tasks.length)} of ` : "") + integer(count) + problem);
  }

  // A plain link could not send the page's key.
  async download(batch) {
    setNotice($("download-error"), "");
    try {
      const link = make("a"), response = await request(`${processPath(batch)}/tasks?csv=1`);
      link.href = URL.createObjectURL(await response.blob());
      link.download = `${batch.name}.csv`;
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), 60e3);
    } catch (error) {
      setNotice($("download-error"), `The download failed: ${error.message}`);
    }
  }
}
