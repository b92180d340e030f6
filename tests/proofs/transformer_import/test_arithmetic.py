"""Compares imported models with Transformers, and the native engine with the reference."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import maxwell._native as native
from maxwell.proofs.transformers.checkpoint_config import rope_frequencies
from maxwell.proofs.transformers.importer import import_checkpoint
from support.program import HANG_S, environment
from support.proofs.transformer_import.integer_reference import ReferenceModel, layout
from support.proofs.transformer_import.variants import (
    FLOAT_OUTPUTS,
    TOKENS,
    VARIANTS,
    write_variant,
)
from support.tiny_transformers import CONFIGS, random_tensors, write_checkpoint, write_safetensors

pytestmark = pytest.mark.slow

IMPORTED_SHA256 = {
    "bert": "142a7fee966005a7ae23794e0379ba37",
    "gpt2": "186d215be5a04209a8c3830bc5ed1b0c",
    "llama-llama3-rope": "4c1b95ce00c1f67ed0ce1fb93f96c836",
}
"""A change to these values changes the digest of every imported model."""


@pytest.fixture(scope="module")
def imported(tmp_path_factory):
    root = tmp_path_factory.mktemp("variants")

    def load(name: str) -> Path:
        if not (root / name).exists():
            import_checkpoint(write_variant(root / f"{name}-source", name), root / name)
        return root / name

    return load


def content_hash(directory: Path) -> str:
    content = b"".join(path.read_bytes() for path in sorted(directory.iterdir()))
    return hashlib.sha256(content).hexdigest()[:32]


def real_output(model: ReferenceModel, tokens=TOKENS) -> np.ndarray:
    output = model.run(tokens) * model.scale
    return {"tokens": output[-1], "sum": output / len(tokens), "first": output}[
        model.architecture["output"]
    ]


def native_engine(directory: Path):
    architecture = (directory / "architecture.json").read_text()
    return native.TransformerEngine(architecture, str(directory / "weights.bin"))


def assert_native_matches(directory: Path, tokens=TOKENS) -> None:
    reference, engine = ReferenceModel(directory), native_engine(directory)
    expected = reference.run(tokens)
    if reference.architecture["output"] != "tokens":
        assert engine.embed(tokens) == expected.tolist()
        assert engine.embed(tokens[:1]) == reference.run(tokens[:1]).tolist()
        return
    expected_bytes = expected.astype("<i8").tobytes()
    assert engine.session().logits(tokens, len(tokens)) == expected_bytes
    session = engine.session()
    assert b"".join(session.logits([token]) for token in tokens) == expected_bytes
    session = engine.session()
    greedy = [session.next_token(tokens[:7]), session.next_token(tokens[7:])]
    assert greedy == expected[[6, -1]].argmax(axis=1).tolist()


def import_edited(directory: Path, family: str, edit, name="model", **config) -> list[str]:
    """Imports a checkpoint whose tensors `edit` has changed, and returns the progress lines."""
    source = write_checkpoint(directory / f"{name}-source", family, **config)
    tensors = random_tensors(family, CONFIGS[family] | config)
    edit(tensors)
    write_safetensors(source / "model.safetensors", tensors)
    lines = []
    import_checkpoint(source, directory / name, lines.append)
    return lines


@pytest.mark.parametrize("name", VARIANTS)
def test_imported_model_matches_transformers(imported, name):
    expected = json.loads(FLOAT_OUTPUTS.read_text())[name]
    actual = real_output(ReferenceModel(imported(name)))[: len(expected)]
    np.testing.assert_allclose(actual, expected, atol=3e-3)


@pytest.mark.native
@pytest.mark.parametrize("name", VARIANTS)
def test_native_engine_is_bit_equal_to_the_reference(imported, name):
    assert_native_matches(imported(name))


@pytest.mark.native
@pytest.mark.parametrize("name", ["bert", "gpt2-untied", "llama-llama3-rope"])
def test_native_engine_is_bit_equal_at_full_context(imported, name):
    assert_native_matches(imported(name), [(7 * index) % 251 for index in range(256)])


@pytest.mark.native
@pytest.mark.parametrize("name", ["bert", "gpt2-untied", "llama-biases"])
def test_native_layout_matches_the_reference(imported, name):
    text = (imported(name) / "architecture.json").read_text()
    actual = [(n, shape, np.dtype(kind)) for n, shape, kind in native.transformer_layout(text)]
    assert actual == [(n, shape, np.dtype(kind)) for n, shape, kind, _ in layout(json.loads(text))]


@pytest.mark.parametrize("name", IMPORTED_SHA256)
def test_imported_files_match_the_recorded_hash(imported, name):
    assert content_hash(imported(name)) == IMPORTED_SHA256[name]


def test_import_does_not_depend_on_simd_extensions(imported, tmp_path):
    features = np.show_config("dicts")["SIMD Extensions"].get("found", [])
    code = (
        "import sys, pathlib; from maxwell.proofs.transformers.importer import import_checkpoint; "
        "import_checkpoint(sys.argv[1], pathlib.Path(sys.argv[2]))"
    )
    subprocess.run(
        [
            sys.executable,
            "-c",
            code,
            write_variant(tmp_path / "source", "gpt2"),
            tmp_path / "model",
        ],
        env=environment({"NPY_DISABLE_CPU_FEATURES": " ".join(features), "PYTHONHASHSEED": "7"}),
        check=True,
        timeout=HANG_S,
    )
    assert content_hash(tmp_path / "model") == content_hash(imported("gpt2"))


def test_rope_frequencies_are_exact():
    assert rope_frequencies(8, 65536.0) == (1 << 48, 1 << 44, 1 << 40, 1 << 36)
    assert rope_frequencies(4, 100.0, 2.0) == (1 << 47, round((1 << 47) / 10))


@pytest.mark.parametrize("value", [0.0, 1e-30])
def test_dead_channels_do_not_affect_the_others(tmp_path, value):
    prefix = "model.layers.0."

    def kill_readers(tensors):
        tensors[prefix + "self_attn.o_proj.weight"][:, :12] = 0
        tensors[prefix + "mlp.down_proj.weight"][:, :9] = 0

    def kill_writers(tensors):
        tensors[prefix + "self_attn.q_proj.weight"][:12] = value
        tensors[prefix + "self_attn.k_proj.weight"][:6] = value
        tensors[prefix + "self_attn.v_proj.weight"][:6] = value
        tensors[prefix + "mlp.gate_proj.weight"][:4] = value
        tensors[prefix + "mlp.up_proj.weight"][3:9] = value

    import_edited(tmp_path, "llama", kill_readers, "readers")
    import_edited(tmp_path, "llama", kill_writers, "writers")
    outputs = [real_output(ReferenceModel(tmp_path / name)) for name in ("readers", "writers")]
    np.testing.assert_allclose(*outputs, atol=3e-3)


@pytest.mark.native
@pytest.mark.parametrize("family", CONFIGS)
def test_all_zero_model_is_valid(tmp_path, family):
    import_edited(tmp_path, family, lambda tensors: [t.fill(0) for t in tensors.values()])
    assert not ReferenceModel(tmp_path / "model").run(TOKENS).any()
    assert_native_matches(tmp_path / "model")


def residual_step(directory: Path) -> float:
    """Recovers the last step of the residual stream from ε, which is 1e-5 * width / step²."""
    epsilon = ReferenceModel(directory).architecture["final_epsilon"]
    return 2.0 ** round(np.log2(1e-5 * 24 / epsilon) / 2)


def scale_last_mlp(factor: float):
    def edit(tensors):
        tensors["model.layers.1.mlp.down_proj.weight"] *= factor

    return edit


def test_residual_gets_its_worst_case_range_up_to_2_to_the_19(tmp_path):
    lines = import_edited(tmp_path, "llama", scale_last_mlp(1500))
    assert residual_step(tmp_path / "model") * 2**25 in (2**18, 2**19)
    assert not any("overflow" in line for line in lines)


def test_wider_residual_is_capped_with_a_note(tmp_path):
    lines = import_edited(tmp_path, "llama", scale_last_mlp(20_000))
    assert residual_step(tmp_path / "model") * 2**25 == 2**17
    assert any("overflow" in line for line in lines)


@pytest.mark.native
def test_native_engine_and_reference_report_the_same_overflow(tmp_path):
    import_edited(tmp_path, "llama", scale_last_mlp(1e6))
    with pytest.raises(OverflowError):
        ReferenceModel(tmp_path / "model").run(TOKENS)
    with pytest.raises(native.ProofFailure, match="overflow"):
        native_engine(tmp_path / "model").session().logits(TOKENS, len(TOKENS))


@pytest.mark.parametrize("tied", [True, False])
def test_logits_fit_32_bits_when_the_output_is_parallel_to_a_row(tmp_path, tied):
    def align(tensors):
        tensors["wte.weight" if tied else "lm_head.weight"][5] = 3.0
        tensors["ln_f.weight"].fill(0)
        tensors["ln_f.bias"].fill(1)

    import_edited(tmp_path, "gpt2", align, tie_word_embeddings=tied)
    assert 0.95 * 2**31 < ReferenceModel(tmp_path / "model").run(TOKENS).max() < 2**31
