// Shows a report's score, settings, comparison and plot.
"use strict";

function definitions(pairs) {
  const list = make("dl");
  for (const [title, text] of pairs) {
    list.append(make("dt", "", visible(title)));
    list.appendChild(make("dd")).append(textBlock(text));
  }
  return list;
}

function paintScore() {
  document.title = `${summary.name} · Maxwell report`;
  setText($("name"), summary.name);
  setText($("about"), summary.about);
  setText($("score"), summary.score);
  $("progress").append(...SCORES.map(score => {
    const part = make("span", score);
    part.style.flexGrow = summary.score_counts[score] ?? 0;
    return part;
  }));
  $("failures").append(...summary.failures.map(line => make("li", "", line)));
  $("notices").append(...summary.notices.map(notice => make("li", "", `${notice[0].toUpperCase()}${notice.slice(1)}.`)));
  setNotice($("command"), summary.command);
}

function paintSettings() {
  $("batch-details").append(...batchDetails(summary.status).map(line => make("li", "", line)));
  for (const { title, values } of summary.settings) $("runs").append(make("h3", "", title), definitions(values));
}

function paintComparison() {
  const table = new ComparisonTable();
  $("comparison").hidden = false;
  table.paint(summary.comparison);
  addEventListener("hashchange", () => table.paint(summary.comparison));
  $("plot").hidden = !summary.plot;
  if (!summary.plot) return;
  // In an image, an SVG document can neither run a script nor load anything.
  const alt = "Each value's score and interval against its cost per task";
  $("plot").append(Object.assign(make("img"), { src: summary.plot, alt }));
}

// The plot of a comparison takes the place of the curve.
function paintCharts() {
  const progress = summary.status.batch;
  paintSteps(summary.plot ? { ...progress, curve: [] } : progress);
}

$("report").hidden = false;
paintScore();
paintSettings();
if (summary.comparison) paintComparison();
paintCharts();
addEventListener("resize", paintCharts);
