// Shows a batch's solved tasks against its cost, and what each step of an escalation bought.
"use strict";
// This follows maxwell/batch/views/solved_plot.py.
const STEP_COLOURS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#e69f00"];
const stepColour = step => STEP_COLOURS[step % STEP_COLOURS.length];

function paintSteps({ curve = [], steps = [], escalate, count, succeeded }) {
  $("solved").hidden = !curve.length;
  $("steps").hidden = !steps.length;
  if (curve.length) paintSolved(curve, count, succeeded);
  const table = $("steps").querySelector("table"), key = JSON.stringify([escalate, steps]);
  if (table.painted === key) return;
  table.painted = key;
  const row = (tag, cells) => {
    const line = make("tr");
    line.append(...cells.map((text, at) => make(tag, at > 1 ? "number" : "", text)));
    return line;
  };
  table.replaceChildren(row("th", ["Step", escalate, "Attempts", "Solved", "Model cost", "Energy"]), ...steps.map((step, at) => {
    const line = row("td", [`● ${at + 1}`, step.value, integer(step.attempts), integer(step.solved),
      money(Number(step.cost_microusd)), energy(Number(step.energy_uj))]);
    line.firstChild.style.color = stepColour(at);
    return line;
  }));
}

function paintSolved(curve, count, solved) {
  const [field, format] = Number(curve.at(-1).cost_microusd) ? ["cost_microusd", money] : ["energy_uj", energy];
  const svg = $("solved").querySelector("svg"), { width, height } = svg.getBoundingClientRect();
  const left = 52, bottom = height - 18, total = Number(curve.at(-1)[field]);
  const x = point => left + Number(point[field]) / (total || 1) * (width - left), y = tasks => bottom - tasks / count * (bottom - 8);
  svg.replaceChildren(
    ...[0, count].flatMap(tasks => [
      draw("line", { class: "grid", x1: left, x2: width, y1: y(tasks), y2: y(tasks) }),
      draw("text", { x: left - 6, y: y(tasks) + 4, "text-anchor": "end" }, integer(tasks)),
    ]),
    draw("path", { class: "mark", fill: "none", d: `M${left},${bottom}${curve.map(point => `H${x(point)}V${y(point.solved)}`).join("")}` }),
    ...curve.map(point => draw("circle", { cx: x(point), cy: y(point.solved), r: 3, fill: stepColour(point.step) })),
    draw("text", { x: left, y: height - 2 }, format(0)),
    draw("text", { x: width, y: height - 2, "text-anchor": "end" }, format(total)),
  );
  const text = `${integer(solved)} for ${format(total)}`;
  svg.setAttribute("aria-label", `Solved ${text}`);
  setText($("solved").querySelector("output"), text);
}
