// Verifies one file. The module frees no memory, so each file gets its own worker.
"use strict";

// An unknown model's tokenizer can expand a few tokens into more text than a tab can lay out.
const TEXT_REPORT_BYTES_MAX = 4 << 20;

function readReport(verifier, pointer) {
  const bytes = new Uint8Array(verifier.memory.buffer, pointer >>> 0, verifier.report_length());
  return JSON.parse(new TextDecoder().decode(bytes));
}

async function verify(verifier, file, expected) {
  const bytesMax = verifier.file_bytes_max();
  if (file.size > bytesMax) {
    return { valid: false, error: `the file is larger than the limit of ${bytesMax >> 20} MiB` };
  }
  const request = new TextEncoder().encode(JSON.stringify(expected));
  const content = new Uint8Array(await file.arrayBuffer());
  const pointer = verifier.input(request.length + content.length) >>> 0;
  const input = new Uint8Array(verifier.memory.buffer, pointer);
  input.set(request);
  input.set(content, request.length);
  return readReport(verifier, verifier.verify(request.length));
}

// The proof covers tokens, so it remains valid if they cannot be decoded.
function decodeText(verifier) {
  try {
    const pointer = verifier.text();
    if (verifier.report_length() > TEXT_REPORT_BYTES_MAX) return { error: "the text is too long" };
    return readReport(verifier, pointer);
  } catch {
    return { error: "the tokenizer failed or ran out of memory" };
  }
}

function describeFailure(error) {
  if (error instanceof DOMException) {
    return "the file cannot be read: it is a directory, or has changed since you chose it";
  }
  // A failed allocation and a panic cause the same trap.
  return `the verifier ran out of memory or crashed (${error.message}); try \`maxwell verify\``;
}

onmessage = async ({ data: { module, file, expected } }) => {
  try {
    const { exports: verifier } = await WebAssembly.instantiate(module);
    const start = performance.now();
    const report = await verify(verifier, file, expected);
    const tookMs = performance.now() - start;
    postMessage({ report, tookMs, text: report.valid ? decodeText(verifier) : null });
  } catch (error) {
    postMessage({ failure: describeFailure(error) });
  }
};
