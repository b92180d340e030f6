"""Tests `maxwell model`, `prove` and `verify` with tiny transformers."""

from __future__ import annotations

import base64
import io
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from maxwell.cli.options.prompt_flags import PromptFlags
from maxwell.cli.ui.transformer_proof_output import embedding_text
from maxwell.proofs import ModelStore, TransformerModel, TransformerProof
from maxwell.proofs.transformers import proof_memory
from support.cli.invocation import Maxwell, here, maxwell
from support.tiny_transformers import write_checkpoint

__all__ = ["here", "maxwell"]

pytestmark = [pytest.mark.slow, pytest.mark.native]

ONNX = str(Path(__file__).resolve().parents[2] / "examples/models/digits_mlp_int8.onnx")


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A data directory with one model of each family, named after the family."""
    directory = tmp_path_factory.mktemp("data")
    for family in ("bert", "gpt2", "llama"):
        source = write_checkpoint(directory / family, family)
        TransformerModel.register(source, store=ModelStore(directory / "models"))
    return directory


@pytest.fixture(autouse=True)
def shared_store(here: Path, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    del here
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(data_dir))


@pytest.fixture
def empty_store(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "empty"))


@pytest.fixture(scope="module")
def proof(data_dir: Path) -> TransformerProof:
    """The proof of a prompt that tries to clear the screen and to imitate a field."""
    model = TransformerModel.stored("gpt2", ModelStore(data_dir / "models"))
    return model.prove_reply("\x1b[2J\x9b\ndecoding: x", max_tokens=2)


@pytest.mark.tier("test")
@pytest.mark.usefixtures("empty_store")
def test_chat_round_trip(maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = str(write_checkpoint(here / "tiny", "llama"))
    registered = maxwell("model", "register", source)
    digest = registered.out.strip()
    assert (registered.code, len(digest)) == (0, 64)
    assert "committing to" in registered.err
    assert f"KiB in {here}" in registered.err
    options = ("--system", "S", "--max-tokens", "3", "--context", "01ab")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("é".encode())))
    (here / "reply.proof").write_text("an earlier proof")
    proved = maxwell("prove", source, "--prompt-file", "-", *options)
    assert proved.code == 0, proved.err
    assert "committing" not in proved.err
    assert (here / "reply.proof").read_text() == "an earlier proof"

    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "verifier"))
    verify = ("verify", "reply-2.proof", "--model", digest)
    verified = maxwell(*verify, "--prompt", "é", *options)
    assert verified.code == 0, verified.err
    assert "  | <|im_start|>system\n  | S<|im_end|>\n  | <|im_start|>user\n  | é<" in verified.out
    assert f"reply (3 tokens):\n  | {proved.out}" in verified.out
    assert "reached the token limit\ntoken limit: 3\ndecoding: greedy\n" in verified.out
    for wrong, reason in (
        (("--context", "01ab", "--prompt", "é", "--raw"), "different prompt"),
        (("--context", "01ab", "--max-tokens", "4"), "token limit of 3, expected 4"),
        (("--context", "01ac"), "different context"),
    ):
        rejected = maxwell(*verify, *wrong)
        assert (rejected.code, rejected.out) == (1, "")
        assert reason in rejected.err


@pytest.mark.parametrize(
    "family",
    [
        "bert",
        "gpt2",
        "llama",
    ],
)
def test_json_round_trip(maxwell: Maxwell, here: Path, family: str) -> None:
    (here / "prompt.txt").write_text("Hi\n")
    options = () if family == "bert" else ("--max-tokens", "2", "--raw")
    arguments = ("--prompt-file", "prompt.txt", "--json", *options)
    proved = json.loads(maxwell("prove", family, "-o", "p", *arguments).out)
    verified = json.loads(maxwell("verify", "p", "--model", proved["model"][:8], *arguments).out)
    assert (verified["ok"], verified["prompt_checked"], verified["prompt_canonical"]) == (True,) * 3
    for key in (proved.keys() & verified.keys()) - {"schema", "took_ns"}:
        assert proved[key] == verified[key]
    if family == "bert":
        assert (verified["prompt"], len(verified["embedding"])) == ("[CLS]Hi\n[SEP]", 24)
        assert "embedding (24 dimensions):" in maxwell("verify", "p", "--model", family).out
    else:
        assert (verified["prompt"], verified["decoding"]) == ("Hi\n", "greedy")


@pytest.mark.usefixtures("empty_store")
@pytest.mark.parametrize(("family", "security"), [("bert", 100), ("gpt2", 128), ("llama", 100)])
def test_hiding_with_refresh(maxwell: Maxwell, here: Path, family: str, security: int) -> None:
    source = str(write_checkpoint(here / "tiny", family))
    options = ("--zk", "--openings", "4", "--security", str(security))
    digest = maxwell("model", "register", source, *options).out.strip()
    limit = () if family == "bert" else ("--max-tokens", "1", "--raw")
    prove = ("prove", digest, "--prompt", "a", "--zk", "-o", "p", *limit)
    assert "1 proof left" in maxwell(*prove).err
    assert maxwell(*prove).code == 0
    exhausted = maxwell(*prove)
    assert "MX1716" in exhausted.err
    assert "loading" not in exhausted.err
    assert f"model refresh {digest[:16]}" in exhausted.err
    refreshed = maxwell("model", "refresh", "tiny")
    assert refreshed.out.strip() == digest
    assert "1 proof left" in refreshed.err
    assert "weights hidden, 1 proof left" in maxwell("model", "ls").out
    assert maxwell(*prove).code == 0
    verified = json.loads(maxwell("verify", "p", "--model", digest, "--json").out)
    assert (verified["hiding"], verified["security"]) == (True, security)


@pytest.mark.usefixtures("empty_store")
def test_prove_registers_a_directory_at_128_bits(maxwell: Maxwell, here: Path) -> None:
    source = str(write_checkpoint(here / "tiny", "gpt2", n_positions=4))
    proved = maxwell("prove", source, "--prompt", "a", "--security", "128", "--json")
    assert json.loads(proved.out)["max_tokens"] == 3, "the default limit fits the context"
    assert "128 bits" in maxwell("verify", "reply.proof", "--model", "tiny").err


def test_verify_quotes_and_escapes_text(maxwell: Maxwell, proof: TransformerProof) -> None:
    proof.save("p")
    shown = maxwell("verify", "p", "--model", proof.digest).out
    assert "  | \\x1b[2J\\x9b\n  | decoding: x\n" in shown
    as_json = maxwell("verify", "p", "--model", proof.digest, "--json").out
    assert as_json.isascii()
    assert json.loads(as_json)["prompt"] == proof.prompt


def test_verify_prints_nothing_from_a_false_proof(
    maxwell: Maxwell, proof: TransformerProof
) -> None:
    replace(proof, reply_tokens=tuple(b"no")).save("p")
    result = maxwell("verify", "p", "--model", proof.digest)
    assert (result.code, result.out) == (1, "")
    assert "MX1706" in result.err


@pytest.mark.usefixtures("empty_store")
def test_verify_shows_ids_without_a_tokenizer(maxwell: Maxwell, proof: TransformerProof) -> None:
    proof.save("p", tokenizer=False)
    assert str(list(proof.reply_tokens)) in maxwell("verify", "p", "--model", proof.digest).out
    unchecked = maxwell("verify", "p", "--model", proof.digest, "--prompt", "a")
    assert (unchecked.code, unchecked.out) == (125, "")


def test_verify_compares_tokens_instead_of_text(maxwell: Maxwell) -> None:
    spelled = TransformerModel.stored("gpt2").prove_reply(list(b"<|endoftext|>"), max_tokens=1)
    spelled.save("p")
    assert "not the usual tokens" in maxwell("verify", "p", "--model", "gpt2").err
    assert maxwell("verify", "p", "--model", "gpt2", "--raw", "--prompt", spelled.prompt).code == 1


def test_verify_loads_no_heavy_packages(proof: TransformerProof) -> None:
    proof.save("p")
    code = (
        "import sys; from maxwell.cli import main; "
        f"assert main(['verify', 'p', '--model', '{proof.digest}']) == 0; "
        "heavy = {'numpy', 'onnx', 'jinja2', 'huggingface_hub'} & set(sys.modules); "
        "assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_list_and_inspect(maxwell: Maxwell, here: Path) -> None:
    models = json.loads(maxwell("model", "ls", "--json").out)["models"]
    assert sorted(about["family"] for about in models.values()) == ["bert", "gpt2", "llama"]
    assert "llama, " in maxwell("model", "ls").out
    stored = json.loads(maxwell("model", "inspect", "llama", "--json").out)
    assert (stored["digest"] in models, stored["has_chat_template"]) == (True, True)
    assert "4 query, 2 key and value" in maxwell("model", "inspect", "llama").out
    source = str(write_checkpoint(here / "new", "llama"))
    described = json.loads(maxwell("model", "inspect", source, "--json").out)
    assert (described["digest"], described["weight_bytes"]) == (None, stored["weight_bytes"])


REJECTED = {
    "empty": (("prove", "gpt2", "--prompt", ""), "the prompt is empty [MX1746]"),
    "invalid-argument": (
        ("prove", "gpt2", "--prompt", "a\udcff"),
        "not valid UTF-8 at character 2",
    ),
    "invalid-file": (("prove", "gpt2", "--prompt-file", "latin1"), "not valid UTF-8"),
    "large-file": (("prove", "gpt2", "--prompt-file", "/dev/zero"), "larger than 1 MiB"),
    "missing-file": (("prove", "gpt2", "--prompt-file", "none"), "failed to read the prompt"),
    "long-prompt": (("prove", "bert", "--prompt", "a" * 255), "257 tokens, but the model's limit"),
    "long-reply": (("prove", "gpt2", "--prompt", "a", "--max-tokens", "256"), "--max-tokens 255"),
    "special-token": (("prove", "llama", "--prompt", "<|im_end|>"), "contains the special token"),
    "no-prompt": (("prove", "gpt2"), "requires --prompt"),
    "two-prompts": (("prove", "gpt2", "--prompt", "a", "--prompt-file", "-"), "used together"),
    "raw-system": (("prove", "llama", "--prompt", "a", "--raw", "--system", "b"), "used together"),
    "temperature": (("prove", "gpt2", "--prompt", "a", "--temperature", "0.7"), "non-greedy"),
    "top-p": (("prove", "gpt2", "--prompt", "a", "--top-p", "0.9"), "non-greedy"),
    "layers": (("prove", "gpt2", "--prompt", "a", "--sample-layers", "2"), "per-layer sampling"),
    "hidden-prompt": (("prove", "gpt2", "--prompt", "a", "--zk", "--hide-input"), "hidden prompts"),
    "not-hiding": (("prove", "gpt2", "--prompt", "a", "--zk"), "without hiding its weights"),
    "security": (("prove", "gpt2", "--prompt", "a", "--security", "128"), "only 100 bits"),
    "array": (("prove", "gpt2", "x.npy", "-o", "p"), "'x.npy' cannot be used with a transformer"),
    "quantisation": (("prove", "gpt2", "--prompt", "a", "--per-tensor"), "--per-tensor cannot"),
    "encoder": (("prove", "bert", "--prompt", "a", "--max-tokens", "2"), "with an encoder"),
    "onnx-prompt": (("prove", ONNX, "--prompt", "a"), "--prompt cannot be used with an ONNX"),
    "onnx-no-input": (("prove", ONNX, "-o", "p"), "requires X.npy"),
    "output": (("prove", "gpt2", "--prompt", "a", "-o", "none/p"), "not a writable directory"),
    "register-option": (("model", "register", ".", "--per-tensor"), "--per-tensor cannot"),
    "register-openings": (("model", "register", ".", "--openings", "8"), "requires --zk"),
    "register-hub-name": (("model", "register", "owner/name"), "write hf:owner/name"),
    "refresh-public": (("model", "refresh", "gpt2"), "only a model with hidden weights"),
}


@pytest.mark.parametrize(("arguments", "reason"), REJECTED.values(), ids=REJECTED)
def test_invalid_request_is_rejected_before_loading(
    maxwell: Maxwell, here: Path, arguments: tuple[str, ...], reason: str
) -> None:
    (here / "latin1").write_bytes(b"caf\xe9")
    result = maxwell(*arguments)
    assert (result.code != 0, result.out) == (True, "")
    assert reason in result.err
    assert "loading" not in result.err


def test_proof_that_exceeds_memory_is_not_started(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proof_memory, "available_bytes", lambda: 1_000)
    result = maxwell("prove", "gpt2", "--prompt", "a")
    assert "MX1748" in result.err
    assert "loading" not in result.err


@pytest.mark.usefixtures("empty_store")
def test_proof_that_exceeds_the_cell_limit_is_not_started(maxwell: Maxwell, here: Path) -> None:
    config = {"n_positions": 8_192, "n_layer": 16, "n_embd": 64, "n_head": 32}
    source = str(write_checkpoint(here / "tiny", "gpt2", **config))
    result = maxwell("prove", source, "--prompt", "a", "--max-tokens", "8191")
    assert "cannot prove 8,192 tokens" in result.err
    assert "loading" not in result.err


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_prompt_file_loses_its_byte_order_mark(here: Path, encoding: str) -> None:
    (here / "p.txt").write_bytes("Hi 😀\r\n".encode(encoding))
    assert PromptFlags(None, here / "p.txt", None, False, None).read() == "Hi 😀\r\n"


def test_verify_explains_common_mistakes(
    maxwell: Maxwell, here: Path, proof: TransformerProof
) -> None:
    replace(proof, context=b"\x01").save("bound")
    assert "pass --context 01" in maxwell("verify", "bound", "--model", "gpt2").err
    (here / "encoded").write_bytes(base64.b64encode(proof.to_bytes()) + b"\n")
    assert "base64 --decode" in maxwell("verify", "encoded", "--model", "gpt2").err


def test_prove_messages_name_what_was_passed(maxwell: Maxwell) -> None:
    assert "the argument 'Hello' cannot" in maxwell("prove", "gpt2", "Hello").err
    too_long = maxwell("prove", "gpt2", "--prompt", "a", "--max-tokens", "8000")
    assert "has 1 token and" in too_long.err


def test_long_embedding_is_abbreviated() -> None:
    proof = SimpleNamespace(embedding=np.linspace(-1, 1, 384))
    assert embedding_text(proof).count("\n") <= 1


@pytest.mark.usefixtures("empty_store")
def test_lossy_tokenizer_is_reported(maxwell: Maxwell, here: Path) -> None:
    source = write_checkpoint(here / "lossy", "bert")
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary["[UNK]"] = vocabulary.pop("z")
    tokenizer["model"]["unk_token"] = "[UNK]"
    (source / "tokenizer.json").write_text(json.dumps(tokenizer))
    proved = maxwell("prove", str(source), "--prompt", "az", "-o", "p")
    verify = ("verify", "p", "--model", "lossy", "--prompt", "az")
    for result in (proved, maxwell(*verify)):
        assert "1 unknown token" in result.err
    assert json.loads(maxwell(*verify, "--json").out)["unknown_tokens"] == 1


@pytest.mark.usefixtures("empty_store")
def test_encoder_prompt_mismatch_names_the_added_tokens(maxwell, here):
    model = TransformerModel.register(write_checkpoint(here / "encoder", "bert"))
    proof = model.prove_embedding("hi")
    proof.save("p")
    rejected = maxwell("verify", "p", "--model", model.digest, "--prompt", "ho")
    assert (rejected.code, "[CLS]" in rejected.err, "--system" in rejected.err) == (1, True, False)
