// Shows a comparison as a table. Maxwell has computed every figure and note.
"use strict";
const GROUPS_PER_PAGE = 20;

const percentage = (share, digits = 1) => (100 * share).toFixed(digits);
const signedPoints = (share, digits) => (share > 0 ? "+" : "") + percentage(share, digits).replace("-", "−");
// This follows maxwell/batch/comparison/text_format.py.
const gradeNumber = grade => grade === 0 || (Math.abs(grade) >= 1 && Math.abs(grade) < 1e9) ? grade.toFixed(2) : grade.toPrecision(3);
const SHOWN_K = [1, 2, 3, 5, 10, 100];

function estimateCell(estimate, format, unit) {
  if (!estimate) return make("td", "number", "–");
  // This follows maxwell/batch/comparison/text_format.py: a narrow interval gets more digits.
  const digits = estimate.high - estimate.low > 0.005 ? 1 : 3;
  const cell = make("td", "number", `${format(estimate.value, digits)} ${unit} `);
  cell.append(make("small", "", `(${format(estimate.low, digits)} to ${format(estimate.high, digits)})`));
  return cell;
}

function intervalCell(share) {
  const cell = make("td", "interval more");
  if (!share) return cell;
  cell.appendChild(draw("svg", { "aria-hidden": true })).append(
    draw("line", { class: "grid", x1: 0, x2: "100%", y1: "50%", y2: "50%" }),
    draw("line", { class: "curve", x1: `${percentage(share.low)}%`, x2: `${percentage(share.high)}%`, y1: "50%", y2: "50%" }),
    draw("circle", { cx: `${percentage(share.value)}%`, cy: "50%", r: 4, fill: "currentColor" }),
  );
  return cell;
}

// A long value scrolls, because prompts may differ only near their ends.
function valueCell(value) {
  const cell = make("td", "name");
  cell.append(make("div", "value", value || '""'));
  return cell;
}

function rangeCell(range, format, unit = "") {
  if (!range) return make("td", "number", "–");
  const text = range.low === range.high ? format(range.low) : `${format(range.low)} to ${format(range.high)}`;
  return make("td", "number", text + unit);
}

const shareCell = share => make("td", "number", share === undefined || share === null ? "–" : `${percentage(share)} %`);

// Returns the title and the cell of each figure that only some comparisons have. They come last, because they may not fit.
function optionalColumns(groups) {
  const repetitions = groups.map(group => Math.max(0, ...Object.keys(group.pass_at_k ?? {})));
  const shownK = [...new Set([...SHOWN_K, ...repetitions])].sort((a, b) => a - b);
  const columns = [
    ["Possible share", group => group.possible_share, range => rangeCell(range, percentage, " %")],
    ["Possible grade", group => group.possible_grade, range => rangeCell(range, gradeNumber)],
    ...shownK.slice(1).map(k => [`Possible pass@${k}`, group => group.possible_pass_at_k?.[k], range => rangeCell(range, percentage, " %")]),
    ["Solved with extra tries", group => group.with_extra_tries?.share, share => estimateCell(share, percentage, "%")],
    ["Grade with extra tries", group => group.with_extra_tries?.grade, grade => estimateCell(grade, gradeNumber, "")],
    ...shownK.map(k => [`pass@${k}`, group => group.pass_at_k?.[k], shareCell]),
    ["Solved every time", group => group.share_always_solved, shareCell],
  ];
  return columns
    .filter(([, figure]) => groups.some(group => (figure(group) ?? null) !== null))
    .map(([title, figure, cell]) => ({ title, cell: group => cell(figure(group)) }));
}

function differenceCell(group, hasBest) {
  if (hasBest && (group.solved || group.grade) && !group.difference) return make("td", "number", "best");
  if (group.grade_difference) return estimateCell(group.grade_difference, gradeNumber, "");
  return estimateCell(group.difference, signedPoints, "points");
}

// A pick compares the cost of a run, and not that of a solution.
function groupRow(group, optional, { hasBest, hasGrades, hasPick }) {
  const amountCell = (amount, format) => make("td", "number", amount === null ? "–" : format(Number(amount)));
  const perRun = amount => group.runs ? Number(amount) / group.runs : null;
  const row = make("tr");
  row.append(
    ...group.values.map(valueCell),
    ...hasPick ? [make("td", "time", group.pick_state), make("td", "number", integer(group.tasks))] : [],
    estimateCell(group.share, percentage, "%"),
    intervalCell(group.share),
    ...hasGrades ? [estimateCell(group.grade, gradeNumber, "")] : [],
    amountCell(hasPick ? perRun(group.cost_microusd) : group.cost_per_solved_microusd, money),
    amountCell(hasPick && !group.has_default_energy ? perRun(group.energy_uj) : group.energy_per_solved_uj, energy),
    differenceCell(group, hasBest),
    make("td", "time", group.is_within_noise ? "within noise" : ""),
    ...optional.map(column => column.cell(group)),
  );
  return row;
}

function groupTitles(columns, optional, { hasGrades, hasPick }) {
  const unit = hasPick ? "run" : "solved";
  const titles = [...hasGrades ? ["Mean grade"] : [], `Cost per ${unit}`, `Energy per ${unit}`, "Paired difference"];
  const row = make("tr");
  row.append(
    ...columns.map(column => make("th", "name", column)),
    ...hasPick ? [make("th", "time", "State"), make("th", "number", "Tasks")] : [],
    make("th", "number", "Solved (95\u00a0%\u00a0interval)"),
    make("th", "interval more", "0 to 100 %"),
    ...titles.map(title => make("th", "number", title)),
    make("td"),
    ...optional.map(column => make("th", "number", column.title)),
  );
  return row;
}

class ComparisonTable {
  pager = new Pager("groups", GROUPS_PER_PAGE);
  painted = "";
  pick = Object.assign(make("ul", "reason"), { id: "pick", hidden: true });

  constructor() {
    $("comparison-count").parentElement.after(this.pick);
  }

  // The comparison is null until it has arrived.
  paint(comparison) {
    const { columns = [], groups = [], notes = [], compared_tasks: compared, excluded_tasks: excluded } = comparison ?? {};
    const count = comparison?.is_partial ? `Partial table: up to ${integer(compared)} tasks`
      : comparison && `Tasks: ${integer(compared)} compared, ${integer(excluded)} left out`;
    setText($("comparison-count"), count || "…");
    const statements = comparison?.pick?.statements ?? [], hasPick = statements.length > 0;
    const shown = this.pager.slice(groups), content = JSON.stringify([columns, shown, notes, statements]);
    if (content === this.painted) return;
    this.painted = content;
    $("groups").hidden = !shown.length;
    this.pick.hidden = !hasPick;
    this.pick.replaceChildren(...statements.map(text => make("li", "", text)));
    const optional = optionalColumns(shown);
    const layout = { hasBest: columns.length > 0 && !comparison?.is_best_unknown, hasGrades: shown.some(group => group.grade), hasPick };
    $("groups").replaceChildren(groupTitles(columns, optional, layout), ...shown.map(group => groupRow(group, optional, layout)));
    $("comparison-notes").replaceChildren(...notes.map(note => make("li", "", note)));
  }
}
