// Requests and shows the comparison of a batch that has variants, repetitions or grades.
"use strict";
// A comparison reads every task, so a large batch is compared less often.
const COMPARISON_REFRESH_MS = 2e3, COMPARED_TASKS_PER_MS = 2;

class ComparisonView {
  table = new ComparisonTable();
  // The key of the batch on display, its comparison, and the progress at which that was requested.
  key = "";
  comparison = null;
  loaded = "";
  // The keys of the batches that are being compared, or have just been.
  busy = new Set();

  paint(batch) {
    const progress = batch.batch;
    if (this.key !== keyOf(batch)) {
      Object.assign(this, { key: keyOf(batch), comparison: null, loaded: "" });
      setNotice($("comparison-error"), "");
    }
    $("comparison").hidden = !(Object.keys(progress.vary ?? {}).length || progress.is_graded);
    if ($("comparison").hidden) return;
    const state = [batch.outcome, JSON.stringify(progress.pick), ...BATCH_STATES.map(name => progress[name])].join();
    if (state !== this.loaded && !this.busy.has(this.key)) this.load(batch, state);
    this.table.paint(this.comparison);
  }

  async load(batch, state) {
    const key = keyOf(batch);
    this.busy.add(key);
    try {
      const comparison = await requestJson(`${processPath(batch)}/comparison`);
      if (key === this.key) {
        Object.assign(this, { comparison, loaded: state });
        setNotice($("comparison-error"), "");
      }
    } catch (error) {
      if (key === this.key) setNotice($("comparison-error"), `The comparison could not be updated: ${error.message}`);
    }
    paintSoon();
    const pause = Math.max(COMPARISON_REFRESH_MS, batch.batch.count / COMPARED_TASKS_PER_MS);
    setTimeout(() => { this.busy.delete(key); paintSoon(); }, pause);
  }
}
