// Shows a batch's progress and jobs. The list is derived from the batch's counters, and only the
// visible jobs are requested, so the number of requests does not depend on the size of the batch.
"use strict";
const BATCH_STATES = ["succeeded", "failed", "active", "queued", "cancelled"];
const JOBS_PER_PAGE = 20, LOOKUP_RETRY_MS = 10e3;

// These two follow maxwell/config/batches.py.
const memberName = (batch, index) => batch.replace(/@|$/, at => `-${index}${at}`);
function splitMemberName(name) {
  const match = /^([^@]+)-([1-9]\d*)(@.*)?$/.exec(name);
  return match ? [match[1] + (match[3] ?? ""), Number(match[2])] : ["", 0];
}

const exitedCount = progress => progress.succeeded + progress.failed;
const startedCount = progress => progress.count - progress.queued - progress.cancelled - (progress.skipped ?? 0);
const plannedCount = progress => progress.count - (progress.omitted ?? 0) - (progress.skipped ?? 0);
const percentDone = progress => `${Math.floor(100 * exitedCount(progress) / plannedCount(progress))} %`;
const indexRange = (first, count) => Array.from({ length: count }, (_, offset) => first + offset);

// Returns a job's index in a batch, or 0. An earlier job may have had the same name.
function indexIn(batch, job) {
  const [name, index] = splitMemberName(fullName(job));
  const isMember = batch && !job.batch && name === fullName(batch) && index <= batch.batch.count;
  return isMember && (!job.outcome || job.submitted_at >= batch.submitted_at) ? index : 0;
}

class BatchView {
  pager = new Pager("jobs", JOBS_PER_PAGE);
  table = new Table("jobs", [
    { title: "Name", style: "name", content: job => [job.hasStarted ? jobLink(job.name.split("@")[0], job.name) : job.name.split("@")[0]] },
    { title: "Status", style: "reason status", text: job => job.label },
    { title: "Node", style: "node more", text: ({ process }) => process?.node || "–" },
    { title: "Duration", style: "number", text: ({ process }) => process ? duration(process.age_ms) : "–" },
    { title: "Metered energy", style: "number more", text: ({ process }) => process ? energy(process.energy_uj) : "–" },
    { title: "Model cost", style: "number more", text: ({ process }) => process ? dollars(process) : "–" },
  ], job => job.hasFailed ? "failed" : "", job => `${job.name}/${job.hasStarted}`);
  // The responses for the visible jobs that are not in the process list, by job name.
  lookups = new Map();
  isLoading = false;
  tasks = new TaskView();
  comparison = new ComparisonView();

  paint(batch) {
    const progress = batch.batch, status = $("jobs-status").value, listed = new Map();
    for (const job of [...exited.values(), ...active]) listed.set(indexIn(batch, job), job);
    listed.delete(0);
    $("progress").replaceChildren(...BATCH_STATES.map(state => {
      const part = make("span", state);
      part.style.flexGrow = progress[state];
      return part;
    }));
    $("progress").ariaValueNow = parseInt(percentDone(progress));
    const bound = progress.pick && !progress.pick.has_ended ? "at most " : "";
    setText($("progress-text"), `${percentDone(progress)} of ${bound}${integer(plannedCount(progress))} jobs done: ${scoreText(progress)}`);
    this.tasks.paint(batch);
    this.comparison.paint(batch);
    // After a resume, a retry, an escalation or a pick, the counters do not say which of the tasks have yet to start.
    const isReordered = progress.earlier_successes > 0 || progress.earlier_failures > 0 || progress.steps?.length > 0 || Boolean(progress.pick);
    $("job-list").hidden = isReordered && startedCount(progress) < progress.count;
    if ($("job-list").hidden) return;

    const indexes = this.select(progress, status, listed), total = progress[status || "count"];
    const jobs = this.pager.slice(indexes).map(index => this.describe(batch, index, listed.get(index)));
    this.table.paint(jobs);
    setText($("jobs-count"), (indexes.length < total ? `${integer(indexes.length)} of ` : "") + integer(total));
    const recorded = progress.failed_indexes.length;
    const cause = recorded < progress.failed && status !== "active" ? `a batch records only its first ${integer(recorded)} failures`
      : missingNodes && "some nodes are not responding";
    setNotice($("jobs-gap"), indexes.length < total && cause &&
      `This list is incomplete: it has ${integer(indexes.length)} of ${integer(total)} jobs, because ${cause}. ` +
      "Select “Any status” to page through every job.");
    this.load(jobs);
  }

  // Returns the indexes of the jobs that have a status.
  select(progress, status, listed) {
    const started = startedCount(progress), failed = new Set(progress.failed_indexes);
    if (!status) return indexRange(1, progress.count);
    if (status === "queued" || status === "cancelled") return indexRange(started + 1, progress[status]);
    const unlisted = failed.size === progress.failed && !(missingNodes && progress.active) ? "succeeded" : "unknown";
    return indexRange(1, started).filter(
      index => status === (failed.has(index) ? "failed" : listed.has(index) ? statusOf(listed.get(index)) : unlisted));
  }

  describe(batch, index, listed) {
    const progress = batch.batch, name = memberName(fullName(batch), index), lookup = this.lookups.get(name);
    if (!listed && index > startedCount(progress)) return { name, label: progress.queued ? "queued" : "cancelled" };
    const process = listed ?? lookup?.process, isCountedAsFailed = progress.failed_indexes.includes(index);
    const isCountedAsSuccess = !progress.active && progress.failed_indexes.length === progress.failed;
    let label = isCountedAsFailed ? "failed" : isCountedAsSuccess ? "finished" : lookup ? "unknown" : "…";
    if (process && !(isCountedAsFailed && succeeded(process))) label = statusText(process);
    else if (lookup?.error) label += ` (no details: ${lookup.error})`;
    const hasFailed = isCountedAsFailed || (process && statusOf(process) === "failed");
    const needsLookup = !listed && !process?.outcome && !(lookup?.retryAt > Date.now());
    return { name, label, process, hasFailed, needsLookup, hasStarted: true };
  }

  // Sends one request at a time: a browser has six connections, and streams use some of them.
  async load(jobs) {
    for (const name of this.lookups.keys()) if (!jobs.some(job => job.name === name)) this.lookups.delete(name);
    if (this.isLoading) return;
    this.isLoading = true;
    const url = location.href;
    for (const job of jobs.filter(job => job.needsLookup)) {
      const lookup = await requestJson(processPath(job)).then(process => ({ process }), error => ({ error: error.cause ?? error.message }));
      this.lookups.set(job.name, { ...lookup, retryAt: Date.now() + LOOKUP_RETRY_MS });
      paintSoon();
      if (location.href !== url) break;
    }
    this.isLoading = false;
  }
}
