// Reads the form, runs the worker and displays its report. Everything from a file is untrusted.

const byId = (id) => document.getElementById(id);
const resources = JSON.parse(byId("resources").textContent);
const ESCAPED = new RegExp(
  String.raw`${resources.invisible}| (?=\n|$)|\\(?=[xuU][0-9a-fA-F]{2})`,
  "gu",
);
const WORKER_URL = URL.createObjectURL(new Blob([resources.worker], { type: "text/javascript" }));
const STOP_REASONS = {
  end_token: "The model ended its reply.",
  max_tokens: "The reply reached the token limit.",
};

const modelName = (model) => `hf:${model.repository}@${model.commit}`;
const findModel = (digest) => resources.models.find((model) => model.digest === digest);
const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

// --- Expected values ---

function parseModel(text) {
  if (/^[0-9a-f]{64}$/.test(text)) return text;
  const [, repository, commit = ""] = text.match(/^(?:hf:)?(.*?)(?:@([0-9a-f]{7,40}))?$/s);
  const models = resources.models.filter(
    (model) => model.repository.toLowerCase() === repository && model.commit.startsWith(commit),
  );
  if (models.length === 1) return models[0].digest;
  const problem = models.length ? "has several entries" : "is not";
  throw new Error(`the expected model ${problem} in the catalogue; enter its 64-digit digest`);
}

// Returns the module's request, in which null means that a value is not compared.
function readExpected() {
  const model = byId("expected-model").value.trim().toLowerCase();
  const context = byId("expected-context").value.replace(/\s/g, "").toLowerCase();
  if (/[^0-9a-f]/.test(context) || context.length % 2) {
    throw new Error("the expected context must be an even number of hexadecimal digits");
  }
  return {
    digest: model ? parseModel(model) : null,
    prompt: byId("expected-prompt").value || null,
    context: context || null,
  };
}

// --- Display ---

// Matches `escape_invisible` of the CLI.
function escapeText(text) {
  return text.replace(ESCAPED, (character) => {
    const code = character.codePointAt(0);
    const [prefix, digits] = code <= 0xff ? ["x", 2] : code <= 0xffff ? ["u", 4] : ["U", 8];
    return `\\${prefix}${code.toString(16).padStart(digits, "0")}`;
  });
}

function element(tag, textContent, properties) {
  return Object.assign(document.createElement(tag), { textContent }, properties);
}

const warning = (text) => element("p", text, { className: "warning" });

function comparison(name, expected) {
  if (expected === null) return warning(`The ${name} was not compared with an expected ${name}.`);
  return element("p", `The ${name} matches.`, { className: "match" });
}

// Returns a term and its definition. Omits notes that are falsy.
function row(title, tag, value, ...notes) {
  const definition = element("dd", "");
  const id = title.toLowerCase().replace(" ", "-");
  definition.append(element(tag, value, { id }), ...notes.filter(Boolean));
  return [element("dt", title), definition];
}

function textRow(title, text, tokens, ...notes) {
  const shown = text === undefined ? `[${tokens.join(", ")}]` : escapeText(text);
  const escapes = text && shown !== text && warning("Invisible characters are shown as escapes.");
  const [term, definition] = row(title, "pre", shown, escapes, ...notes);
  term.append(element("p", count(tokens.length, "token"), { className: "hint" }));
  return [term, definition];
}

function promptWarnings(text) {
  return [
    text.error && `Showing token IDs: ${escapeText(text.error)}.`,
    text.canonical === false && !text.prompt_matches &&
      "These are not the usual tokens for this text, so the model may respond to the same text " +
      "differently.",
    text.unknown_tokens &&
      `The prompt has ${count(text.unknown_tokens, "unknown token")}; the proof also matches any ` +
      "other text that the tokenizer cannot represent there.",
  ].filter(Boolean).map(warning);
}

function outputRows(report, text) {
  if (report.embedding) {
    const values = element("details", "");
    values.append(
      element("summary", "Values"),
      element("pre", `[${report.embedding.map(String).join(", ")}]`, { id: "values" }),
    );
    return [row("Embedding", "p", count(report.embedding.length, "dimension"), values)];
  }
  return [
    textRow("Reply", text.reply, report.reply_tokens),
    row("Stop reason", "p", STOP_REASONS[report.stop_reason]),
    row("Decoding", "p", `Greedy, at most ${count(report.max_tokens, "token")}`),
  ];
}

function statementRows({ report, text, tookMs }, model, expected) {
  const name = model ? modelName(model) : "unknown (not in the catalogue)";
  const promptNotes = [...promptWarnings(text), comparison("prompt", expected.prompt)];
  const refreshes = report.refreshes ? `; refreshed ${count(report.refreshes, "time")}` : "";
  return [
    row("Model", "p", name, comparison("model", expected.digest)),
    row("Digest", "code", report.digest),
    textRow("Prompt", text.prompt, report.prompt_tokens, ...promptNotes),
    ...outputRows(report, text),
    row("Context", "code", report.context || "none", comparison("context", expected.context)),
    row("Hiding", "p", `Weights ${report.hiding ? "hidden" : "not hidden"}${refreshes}`),
    row("Security", "p", `${report.security} bits`),
    row("Time", "p", `${tookMs.toFixed(1)} ms`),
  ];
}

// Replaces the whole result, so that nothing remains of an earlier one.
function show(state, verdict, reason = "", rows = []) {
  byId("statement").replaceChildren(...rows.flat());
  byId("verdict").textContent = verdict;
  byId("reason").textContent = reason && escapeText(`${reason[0].toUpperCase()}${reason.slice(1)}.`);
  byId("status").dataset.state = state;
}

const showRejection = (reason) => show("rejected", "Rejected", reason);
const showFailure = (reason) => show("failed", "Could not check the proof", reason);

// Rewrites a digest mismatch with the names from the catalogue.
function nameModels(error) {
  const digests = error.match(/^the proof is for model (\w{64}), expected (\w{64})$/)?.slice(1);
  if (!digests) return error;
  const [actual, expected] = digests.map((digest) => {
    const model = findModel(digest);
    return model ? modelName(model) : `model ${digest}`;
  });
  return `the proof claims to be for ${actual}, expected ${expected}`;
}

function showResult(result, expected) {
  const { failure, report, text } = result;
  if (failure) return showFailure(failure);
  if (!report.valid) return showRejection(nameModels(report.error));
  if (expected.prompt !== null && !text.prompt_matches) {
    if (text.error) return showFailure(`the prompt cannot be compared: ${text.error}`);
    const problem = text.prompt !== expected.prompt && text.prompt.includes(expected.prompt)
      ? "the proved prompt contains more than the expected text, such as a chat template"
      : "the proof is for a different prompt";
    return showRejection(`${problem}. Clear the expected prompt to see the proved one`);
  }
  const model = findModel(report.digest);
  const rows = statementRows(result, model, expected);
  const claim = `produces this ${report.embedding ? "embedding" : "reply"} for this prompt`;
  if (model) {
    show("verified", `Verified: ${model.repository}`, `the model ${claim}`, rows);
  } else if (expected.digest) {
    const reason = `the model with the digest that you entered ${claim}. It is not in the catalogue`;
    show("expected", "Valid for the expected digest", reason, rows);
  } else {
    const reason = `the proof shows only that some model ${claim}. Anyone can build a model that ` +
      "says anything, so enter an expected digest from a source that you trust";
    show("unknown", "Unknown model", reason, rows);
  }
}

// --- Verification ---

async function compile() {
  const binary = atob(resources.module);
  const bytes = new Uint8Array(binary.length);
  for (let i = 0; i < bytes.length; i++) bytes[i] = binary.charCodeAt(i);
  try {
    return await WebAssembly.compile(bytes);
  } catch (error) {
    throw new Error(`this browser cannot run the WebAssembly verifier: ${error.message}`);
  }
}

function runWorker(message, signal) {
  signal.throwIfAborted();
  const worker = new Worker(WORKER_URL);
  return new Promise((resolve, reject) => {
    signal.onabort = () => reject(signal.reason);
    worker.onmessage = ({ data }) => resolve(data);
    worker.onerror = () => reject(new Error("the verifier failed to start; try `maxwell verify`"));
    worker.postMessage(message);
  }).finally(() => worker.terminate());
}

const compiled = compile();
compiled.catch((error) => showFailure(error.message));
let files = [];
let latest = new AbortController();

// Verifies the chosen file, and abandons any verification in progress.
async function update() {
  if (!files.length) return;
  latest.abort();
  const { signal } = (latest = new AbortController());
  show("busy", "Checking…");
  try {
    if (files.length > 1) throw new Error("drop one file at a time");
    const expected = readExpected();
    const result = await runWorker({ module: await compiled, file: files[0], expected }, signal);
    if (!signal.aborted) showResult(result, expected);
  } catch (error) {
    if (!signal.aborted) showFailure(error.message);
  }
}

function choose(chosen) {
  if (!chosen.length) return;
  files = [...chosen];
  byId("file-name").textContent = files.length > 1 ? "" : `File: ${escapeText(files[0].name)}`;
  update();
}

byId("models").append(...resources.models.map((model) => new Option(modelName(model))));
byId("choose").addEventListener("click", () => byId("file").click());
byId("file").addEventListener("change", ({ target }) => {
  choose(target.files);
  target.value = ""; // Otherwise, choosing the same path again would keep the old verdict.
});
byId("expected").addEventListener("input", update, { capture: true });
for (const name of ["dragover", "drop"]) {
  addEventListener(name, (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault();
    if (name === "drop") choose(event.dataTransfer.files);
  });
}
