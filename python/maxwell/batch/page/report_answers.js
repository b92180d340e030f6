// Shows an opened task: its input, and a card for each variant. Without variants, each attempt has a card.
"use strict";
const CARDS_PER_STEP = 12, OPEN_PARTS_MAX = 12;

// Lists each attempt of some runs. A run that has none is listed too.
const triesOf = runs => runs.flatMap(run => run.attempts.length ? run.attempts.map(attempt => ({ run, attempt })) : [{ run }]);
const scoreOf = ({ run, attempt }) => !attempt ? run.score : attempt.verdict === "interrupted" ? "unscored" : attempt.verdict;

function tryTitle({ run, attempt }) {
  const { steps, escalate } = summary.status.batch;
  return [
    summary.has_repetitions && `repetition ${run.repetition}`,
    attempt && run.attempts.length > 1 && `attempt ${attempt.number}`,
    attempt && steps[attempt.step] && `${escalate}=${steps[attempt.step].value}`,
    attempt?.is_extra && "extra try",
  ].filter(Boolean).join(", ");
}

function usageText({ run, attempt }) {
  const { calls, cost_microusd: cost, unconfirmed_microusd: unconfirmed, energy_uj: used } = (attempt ?? run).usage;
  return [
    `job ${jobName(run)}`,
    (cost || calls) && money(cost) + unconfirmedMark(money, unconfirmed),
    used && energy(used),
    calls && `${integer(calls)} ${calls === 1 ? "call" : "calls"}`,
  ].filter(Boolean).join(" · ");
}

function titledText(title, text) {
  return [make("h4", "", typeof text === "string" ? title : `${title}, without its middle`), textBlock(text)];
}

// The contents are built when they are first shown.
function foldable(title, contents, isOpen = false) {
  const details = make("details");
  const fill = () => details.open && details.children.length === 1 && details.append(contents());
  details.append(make("summary", "", title));
  details.open = isOpen;
  details.addEventListener("toggle", fill);
  fill();
  return details;
}

function turnList(transcript) {
  const list = make("ol", "turns");
  for (const [kind, title, text] of transcript) {
    const item = list.appendChild(make("li", kind));
    item.append(make("small", kind === "gap" ? "gap" : "", visible(title)));
    if (text) item.append(textBlock(text));
  }
  return list;
}

function transcriptPart({ run, attempt }) {
  if (attempt.is_transcript_left_out) {
    return [make("p", "gap", `The transcript is left out. See: maxwell calls ${run.name} --transcript`)];
  }
  const count = attempt.transcript.length;
  if (!count) return [];
  return [foldable("Transcript", () => turnList(attempt.transcript), count <= OPEN_PARTS_MAX)];
}

class Card {
  element = make("article", "card");
  // The heading, the answer, the judge's output and the transcript.
  parts = Array.from({ length: 4 }, () => this.element.appendChild(make("div")));
  verdict = make("span");
  usage = make("p", "quiet");
  reason = make("p", "quiet");

  constructor(title, tries) {
    const head = make("div", "head");
    head.append(...title ? [make("h3", "", title)] : [], this.verdict);
    this.parts[0].append(head, this.usage, this.reason);
    const deciding = tries.filter(({ attempt }) => attempt?.is_deciding ?? true);
    const first = deciding.find(one => hasVerdict(one.run, parameter("verdict"))) ?? deciding[0] ?? tries.at(-1);
    if (tries.length > 1) head.after(this.selector(title, tries, first));
    this.show(first);
  }

  selector(title, tries, first) {
    const select = Object.assign(make("select"), { ariaLabel: `Attempt of ${title}` });
    select.append(...tries.map(one => make("option", "", `${jobName(one.run)}, ${tryTitle(one)}: ${scoreOf(one)}`)));
    select.selectedIndex = tries.indexOf(first);
    select.addEventListener("change", () => this.show(tries[select.selectedIndex]));
    return select;
  }

  show(shown) {
    const { run, attempt } = shown, [, answer, judge, transcript] = this.parts;
    // A rejected answer without a number has only its task's grade.
    const grade = attempt?.grade ?? (attempt?.is_deciding ? run.grade : null);
    this.verdict.replaceChildren(verdictBadge(scoreOf(shown), attempt?.failure || scoreOf(shown)), grade === null ? "" : ` grade ${gradeNumber(grade)}`);
    setText(this.usage, usageText(shown));
    // A task can be unscored after a wrong answer, as when it has a step left.
    const state = run.score === "unscored" && (attempt?.is_deciding ?? true) && scoreOf(shown) !== run.score && "the task is unscored";
    const reason = textParts((attempt ?? run).reason).join(" … ");
    setNotice(this.reason, visible([reason, state].filter(Boolean).join("; ")));
    if (!attempt) return [answer, judge, transcript].forEach(part => part.replaceChildren());
    answer.replaceChildren(...titledText("Answer", attempt.answer));
    if (attempt.errors) answer.append(foldable("Standard error", () => textBlock(attempt.errors), !attempt.answer));
    judge.replaceChildren(...attempt.judge_output ? titledText("Judge's output", attempt.judge_output) : []);
    transcript.replaceChildren(...transcriptPart(shown));
  }
}

function cardsOf(task) {
  if (summary.variants.length === 1) return triesOf(task.runs).map(one => [tryTitle(one), [one]]);
  return summary.variants.map((label, variant) => {
    const tries = triesOf(runsOf(task, variant));
    return [[label, tries.length === 1 && tryTitle(tries[0])].filter(Boolean).join(", "), tries];
  }).filter(([, tries]) => tries.length);
}

function taskDetails(task) {
  const titles = summary.columns.map(column => summary.judge_only.includes(column) ? `${column} (judge only)` : column);
  const cards = make("div", "cards"), more = make("button"), waiting = cardsOf(task);
  const chosen = parseInt(parameter("variant"));
  if (chosen >= CARDS_PER_STEP) waiting.unshift(...waiting.splice(chosen, 1));
  const addCards = () => {
    cards.append(...waiting.splice(0, CARDS_PER_STEP).map(([title, tries]) => new Card(title, tries).element));
    setNotice(more, waiting.length && `Show more (${integer(waiting.length)} left)`);
  };
  more.addEventListener("click", addCards);
  addCards();
  return [definitions(task.values.map((value, at) => [titles[at], value])), cards, more];
}
