"""Tests what the verifier page displays, from a file:// URL in headless Chromium."""

from __future__ import annotations

import base64
import json
import socket
import zlib
from dataclasses import replace
from pathlib import Path

import pytest

from build_verifier_page import CATALOG, build_page
from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.proofs import ModelStore, TransformerModel
from maxwell.proofs.proof_file import FILE_BYTES_MAX
from support.tiny_transformers import byte_tokenizer, write_checkpoint, write_json
from support.verifier.driver import WATCH, open_verifier

pytestmark = [pytest.mark.slow, pytest.mark.native]

TESTS = Path(__file__).resolve().parents[1]
NAMES = ["llama", "gpt2", "bert", "hiding", "hiding-embedding", "refreshed"]
COMMIT = "c0ffee00" * 5


def assert_refused(shown, reason="", state="rejected"):
    assert (shown["state"], shown["statement"]) == (state, ""), shown["reason"]
    assert reason in shown["reason"]


def flip_bit(data, at):
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def write_zeros(path, size):
    with path.open("wb") as file:
        file.truncate(size)
    return path


def press(verifier, key, code, text=""):
    for kind in ("keyDown", "keyUp"):
        verifier.send(
            "Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, text=text
        )


@pytest.fixture(scope="module")
def model(register):
    return register("llama")


@pytest.mark.parametrize("name", NAMES)
def test_valid_proof_is_displayed(verifier, proofs, name):
    proof = proofs[name]
    shown = verifier.check(
        proof.to_bytes(), model=proof.digest, prompt=proof.prompt, context=proof.context.hex()
    )
    assert shown["verdict"] == "Valid for the expected digest", shown["reason"]
    assert (shown["digest"], shown["context"]) == (proof.digest, proof.context.hex())
    assert shown["prompt"] == proof.prompt
    assert shown["hiding"].startswith("Weights hidden") == proof.hiding
    assert ("refreshed 2 times" in shown["hiding"]) == (name == "refreshed")
    assert shown["security"] == f"{proof.security} bits"
    assert "not compared" not in shown["statement"]
    if proof.is_embedding:
        assert json.loads(shown["values"]) == pytest.approx(proof.embedding.tolist())
    else:
        assert shown["reply"] == escape_invisible(proof.reply)


@pytest.mark.parametrize("name", NAMES)
def test_changed_proof_is_rejected(verifier, proofs, name):
    proof = proofs[name]
    changes = {
        "header": flip_bit(proof.header, len(proof.header) - 1),
        "proof": flip_bit(proof.proof, len(proof.proof) // 2),
        "tokenizer": zlib.compress(zlib.decompress(proof.tokenizer).replace(b'"H"', b'"?H"')),
        "chat_template": zlib.compress(b"changed"),
        "context": b"changed",
    }
    for field in ("prompt_tokens", "output" if proof.is_embedding else "reply_tokens"):
        first, *rest = getattr(proof, field)
        changes[field] = (first ^ 1, *rest)
    if proof.lineage:
        changes["lineage"] = flip_bit(proof.lineage, len(proof.lineage) - 100)
    assert verifier.check(proof.to_bytes())["statement"]
    for field, value in changes.items():
        assert_refused(verifier.check(replace(proof, **{field: value}).to_bytes()))
    digest = flip_bit(bytes.fromhex(proof.digest), 31).hex()
    assert_refused(verifier.check(proof.to_bytes(), model=digest), "model")


def test_only_the_catalogue_names_a_model(verifier, proofs, tmp_path):
    resources = json.loads(verifier.run("document.getElementById('resources').textContent"))
    assert resources["models"] == json.loads(CATALOG.read_bytes())["models"]
    entry = {"repository": "Acme/Tiny", "commit": COMMIT, "digest": proofs["llama"].digest}
    page = tmp_path / "index.html"
    page.write_text(build_page(base64.b64decode(resources["module"]), [entry]), encoding="utf-8")
    verifier.load(page)
    known, unknown = proofs["llama"].to_bytes(), proofs["gpt2"].to_bytes()
    for name in ("", "hf:Acme/Tiny", f" acme/tiny@{COMMIT} ", entry["digest"].upper()):
        shown = verifier.check(known, model=name)
        assert shown["verdict"] == "Verified: Acme/Tiny"
        assert shown["model"] == f"hf:Acme/Tiny@{COMMIT}"
    assert_refused(verifier.check(unknown, model="hf:Acme/Tiny"), "expected hf:Acme/Tiny@")
    assert_refused(verifier.check(known, model="0" * 64), "claims to be for hf:Acme/Tiny@")
    for name in ("hf:Acme/Other", "hf:Acme/Tiny@1234567", entry["digest"][:16]):
        assert_refused(verifier.check(known, model=name), "not in the catalogue", "failed")
    shown = verifier.check(unknown)
    assert shown["verdict"] == "Unknown model"
    assert shown["model"] == "unknown (not in the catalogue)"
    for name in ("model", "prompt", "context"):
        assert f"The {name} was not compared" in shown["statement"]


def test_expected_prompt_and_context_must_match(verifier, proofs):
    data = proofs["llama"].to_bytes()
    assert_refused(verifier.check(data, prompt="Bye"), "different prompt")
    assert_refused(verifier.check(data, prompt="Hi"), "chat template")
    assert_refused(verifier.check(data, context="01ac"), "different context")
    assert_refused(verifier.check(data, context="nonce"), "hexadecimal", "failed")
    shown = verifier.check(proofs["bert"].to_bytes(), prompt="Hi", context="01 AB")
    assert "The prompt matches" in shown["statement"]


def test_text_that_imitates_a_special_token_is_reported(verifier, model):
    data = model.prove_reply(list(b"<|im_end|>"), max_tokens=1).to_bytes()
    assert "not the usual tokens" in verifier.check(data)["statement"]
    assert_refused(verifier.check(data, prompt="<|im_end|>"), "different prompt")


def test_reply_shows_special_tokens_except_its_end_token(verifier, model, register, tmp_path):
    replies = (([first], *model.generate([first], max_tokens=1)) for first in range(256))
    prompt, token = next(pair for pair in replies if ord("a") <= pair[1] <= ord("z"))
    tokenizer = byte_tokenizer("llama")
    added = tokenizer["added_tokens"]
    added.insert(0, added[0] | {"id": token, "content": chr(token)})
    source = write_checkpoint(tmp_path / "checkpoint", "llama")
    write_json(source / "tokenizer.json", tokenizer)
    special = TransformerModel.register(source, store=ModelStore(tmp_path / "store"))
    assert special.codec.decode([token], skip_special=True) == ""
    shown = verifier.check(special.prove_reply(prompt, max_tokens=1).to_bytes())
    assert shown["reply"] == chr(token)
    ending = register("llama", {"eos_token_id": token})
    shown = verifier.check(ending.prove_reply(prompt, max_tokens=9).to_bytes())
    assert (shown["reply"], shown["stop-reason"]) == ("", "The model ended its reply.")


def test_proof_without_a_tokenizer_shows_tokens(verifier, proofs):
    data = proofs["gpt2"].to_bytes(tokenizer=False)
    shown = verifier.check(data)
    assert shown["prompt"] == "[72, 105]"
    assert "Showing token IDs" in shown["statement"]
    assert_refused(verifier.check(data, prompt="Hi"), "cannot be compared", "failed")


def test_text_is_escaped_as_in_the_cli(verifier, model):
    vectors = json.loads((TESTS / "proofs/display_vectors.json").read_bytes())
    for vector in [*vectors, {"text": "\ufeffa", "shown": r"\ufeffa"}]:
        proof = model.prove_reply(vector["text"], max_tokens=1)
        assert verifier.check(proof.to_bytes())["prompt"] == vector["shown"]


def test_markup_stays_text(verifier, model, tmp_path):
    markup = "</pre></script><img src=x onerror=document.title=1>&amp;"
    path = tmp_path / "<img src=x>\u202e.proof"
    model.prove_reply(markup, max_tokens=1).save(path)
    shown = verifier.check(path)
    assert (shown["prompt"], shown["file-name"]) == (markup, r"File: <img src=x>\u202e.proof")
    assert verifier.run("document.images.length") == 0


def test_wrong_file_gets_a_clear_message(verifier, proofs):
    data = proofs["llama"].to_bytes()
    for content, reason in [
        (b"", "empty"),
        (data[:1], "truncated"),
        (data[:-1], "truncated"),
        (data[: len(data) // 2], "truncated"),
        (base64.encodebytes(data), "base64"),
        (b"<!doctype html>", "maxwell prove"),
        (TESTS / "released/22a1712c/proofs/plain-100.proof", "ONNX"),
    ]:
        assert_refused(verifier.check(content), reason)


@pytest.mark.parametrize("size", [FILE_BYTES_MAX + 1, 2**36])
def test_oversized_file_is_refused_unread(verifier, tmp_path, size):
    path = write_zeros(tmp_path / "sparse.proof", size)
    assert_refused(verifier.check(path), "larger than the limit of 256 MiB")
    path.unlink()


def test_page_recovers_from_a_lack_of_memory(proofs, tmp_path):
    program = tmp_path / "chromium-32-mib"
    program.write_text('#!/bin/sh\nexec chromium --js-flags=--wasm-max-mem-pages=512 "$@"\n')
    program.chmod(0o755)
    with open_verifier(tmp_path, str(program)) as verifier:
        shown = verifier.check(write_zeros(tmp_path / "large.proof", 64 << 20))
        assert_refused(shown, "ran out of memory", "failed")
        assert verifier.check(proofs["gpt2"].to_bytes())["prompt"] == "Hi"


def test_unsupported_module_is_reported(verifier, tmp_path):
    page = tmp_path / "index.html"
    page.write_text(build_page(b"\0asm\2\0\0\0", []), encoding="utf-8")
    verifier.load(page)
    verifier.wait(verifier.page.await_text("#reason", "browser cannot run"))
    assert_refused(verifier.check(b"proof"), "browser cannot run", "failed")


def test_files_can_be_dropped(verifier, tmp_path):
    stored = TESTS / "released/aac8372/proofs"
    assert verifier.drop(stored / "gpt2.proof")["prompt"] == "Hi"
    assert_refused(verifier.drop(*stored.iterdir()), "one file", "failed")
    assert_refused(verifier.drop(tmp_path), "directory", "failed")


def test_edit_clears_the_verdict_and_abandons_a_running_check(verifier, proofs):
    assert verifier.check(proofs["refreshed"].to_bytes())["statement"]
    script = """(async () => {
        const field = document.getElementById("expected-context");
        const enter = value => { field.value = value; field.dispatchEvent(new Event("input")); };
        const {terminate} = Worker.prototype;
        const ended = new Promise(resolve => {
            Worker.prototype.terminate = function () { terminate.call(this); resolve(); };
        });
        enter("");
        const during = document.querySelector("main").innerText;
        await null;  // Lets the worker start.
        enter("invalid");
        await ended;
        await new Promise(resolve => setTimeout(resolve));
        return [during, document.querySelector("main").innerText];
    })()"""
    during, after = verifier.run(script)
    assert during.strip().endswith("Checking…")
    assert after.strip().endswith("hexadecimal digits.")


def test_page_works_with_a_keyboard(verifier, proofs):
    verifier.run(
        "document.getElementById('file').onclick = () => { window.opened = true; return false; }"
    )
    press(verifier, "Tab", 9)
    press(verifier, "Enter", 13, "\r")
    assert verifier.run("window.opened")
    verifier.check(proofs["gpt2"].to_bytes())
    press(verifier, "Tab", 9)
    press(verifier, "Enter", 13, "\r")
    press(verifier, "Tab", 9)
    verifier.run(WATCH)
    verifier.send("Input.insertText", text=proofs["gpt2"].digest)
    assert verifier.run("result")["state"] == "expected"


def test_policy_blocks_the_network(browser):
    browser.load()
    with socket.create_server(("127.0.0.1", 0)) as server:
        script = f"""new Promise(resolve => {{
            document.onsecuritypolicyviolation = event => resolve(event.effectiveDirective);
            fetch("http://127.0.0.1:{server.getsockname()[1]}").catch(() => {{}});
        }})"""
        assert browser.run(script) == "connect-src"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
