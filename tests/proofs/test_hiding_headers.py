"""Checks that the public constants of a hiding model do not determine a weight."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper

from maxwell.proofs import Model, TransformerModel
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.transformers.quantiser import Quantiser
from support.tiny_transformers import CONFIGS, random_tensors, write_checkpoint, write_safetensors

pytestmark = [pytest.mark.native, pytest.mark.slow]


@pytest.mark.parametrize(
    ("family", "tied"), [("bert", True), ("gpt2", False), ("llama", True), ("llama", False)]
)
def test_nearby_weights_give_the_same_transformer_header(tmp_path, family, tied):
    config, store = {"tie_word_embeddings": tied}, ModelStore(tmp_path / "models")
    source = write_checkpoint(tmp_path / "source", family, **config)
    tensors = random_tensors(family, CONFIGS[family] | config)

    def constants(factor, hiding):
        write_safetensors(source / "model.safetensors", {n: t * factor for n, t in tensors.items()})
        return TransformerModel.register(source, hiding=hiding, store=store).architecture

    assert constants(1.1, hiding=True) == constants(1.101, hiding=True)
    assert constants(1.1, hiding=False) != constants(1.101, hiding=False)


def test_model_with_unrounded_constants_is_repaired_and_refreshed(tmp_path, monkeypatch):
    source, store = write_checkpoint(tmp_path / "source", "llama"), ModelStore(tmp_path / "models")
    with monkeypatch.context() as patch:
        patch.setattr(Quantiser, "_public_step", lambda self, step: step)
        old = TransformerModel.register(source, hiding=True, store=store)
    (old.files.directory / "weights.bin").write_bytes(b"damaged")
    new = TransformerModel.register(source, hiding=True, store=store)
    assert store.find("source") == new.digest != old.digest
    old.refresh()
    old.prove_reply("Hi", max_tokens=2).verify(old.digest)


def test_public_and_hiding_variants_share_a_name(tmp_path):
    source, store = write_checkpoint(tmp_path / "source", "llama"), ModelStore(tmp_path / "models")
    public = TransformerModel.register(source, store=store)
    hidden = TransformerModel.register(source, hiding=True, store=store)
    assert store.find("source") == public.digest
    assert store.find("source", hiding=True) == hidden.digest


def test_onnx_multipliers_do_not_follow_the_largest_weight(tmp_path):
    def multipliers(peak, hiding):
        weights = numpy_helper.from_array(np.array([[3, peak], [2, 0.1]], np.float32), "w")
        x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, [1, 2]) for n in "xy")
        node = helper.make_node("MatMul", ["x", "w"], ["y"])
        graph = helper.make_graph([node], "dense", [x], [y], [weights])
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)])
        (path := tmp_path / "dense.onnx").write_bytes(model.SerializeToString())
        return Model.from_onnx(path, hiding=hiding).network.proof_model.ops[0].requant

    assert multipliers(0.51, hiding=True) == multipliers(0.6, hiding=True)
    assert multipliers(0.51, hiding=False) != multipliers(0.511, hiding=False)
