"""Recognises transformers and ResNets, which the ONNX importer rejects by name.

Otherwise these models fail at their first unsupported detail, with advice that only leads to the
next error. Every pattern here implies a failed import, so no importable model is rejected.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import ProofError
from maxwell.proofs.model import OPS_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.proofs.onnx_file import Node, OnnxGraph

TRANSFORMER_HINT: Final = (
    "import the original checkpoint with `maxwell model register hf:NAME`, or pass its directory; "
    "the BERT, GPT-2 and Llama families are supported"
)

RESIDUAL_BLOCKS_MIN: Final = 4
"""Residual blocks in ResNet-10, the smallest ImageNet variant."""

LARGE_WEIGHTS_MIN: Final = 1 << 22
"""Weights from which a residual network's errors name ResNet. ResNet-10 has 5 million."""

_FUSED_ATTENTION: Final = frozenset(
    {"Attention", "QAttention", "MultiHeadAttention", "GroupQueryAttention"}
)
_PRODUCTS: Final = frozenset({"MatMul", "MatMulInteger", "QLinearMatMul", "FusedMatMul", "Einsum"})
_CONVOLUTIONS: Final = frozenset({"Conv", "ConvInteger", "QLinearConv", "FusedConv"})
_BEFORE_PRODUCT: Final = frozenset(
    {"Cast", "Dropout", "Identity", "Mul", "Reshape", "Where"}
    | {"QuantizeLinear", "DequantizeLinear", "DynamicQuantizeLinear"}
)
"""Operators that exporters place between attention's softmax and its product with the values."""


def reject_known_architectures(nodes: Sequence[Node], inputs: Sequence[str], name: str) -> None:
    """Rejects a transformer or ResNet. Needs only the graph's structure, not its weights.

    Args:
        nodes: The graph's nodes, which may be unvalidated.
        inputs: Names of the graph's non-constant inputs.
        name: Model name for the error message.

    Raises:
        ProofError: MX1702.
    """
    if {"input_ids", "attention_mask"} <= set(inputs) or _has_attention(nodes, inputs):
        raise ProofError(
            f"{name}: importing a transformer from ONNX is not supported",
            code="MX1702",
            hint=TRANSFORMER_HINT,
        )
    convolutions, blocks = _residual_size(nodes, inputs)
    if not blocks:
        return
    pool = next((node for node in nodes if node.op == "MaxPool"), None)
    if pool is not None:
        raise resnet_error(name, f"{pool.label}: unsupported operator")
    if convolutions + blocks > OPS_MAX:
        raise resnet_error(
            name, f"the model has at least {convolutions + blocks} operations (maximum {OPS_MAX})"
        )


def is_large_resnet(graph: OnnxGraph) -> bool:
    """Returns whether a graph is a residual convolutional network of ResNet's size."""
    weights = sum(constant.size for constant in graph.constants.values())
    return weights >= LARGE_WEIGHTS_MIN and _residual_size(graph.nodes, [graph.input.name])[1] > 0


def resnet_error(name: str, reason: str) -> ProofError:
    """Builds the error for a ResNet that cannot be imported because of `reason`."""
    return ProofError(
        f"{name}: ResNet and similar residual networks are not supported: {reason}",
        code="MX1702",
        hint=f"use a small convolutional network with average pooling and at most {OPS_MAX} "
        "operations; see `maxwell docs reference/proof-model`",
    )


def _activations(nodes: Sequence[Node], inputs: Sequence[str]) -> set[str]:
    """Returns the names of the tensors that depend on an input."""
    found = set(inputs)
    for node in nodes:
        if not found.isdisjoint(node.inputs):
            found.update(filter(None, node.outputs))
    return found


def _has_attention(nodes: Sequence[Node], inputs: Sequence[str]) -> bool:
    """Returns whether the result of a softmax is multiplied by another activation."""
    activations = _activations(nodes, inputs)
    probabilities: set[str] = set()
    for node in nodes:
        reads_softmax = not probabilities.isdisjoint(node.inputs)
        if node.op in _FUSED_ATTENTION:
            return True
        if node.op in _PRODUCTS and reads_softmax:
            if any(name in activations and name not in probabilities for name in node.inputs):
                return True
        elif node.op in ("Softmax", "QLinearSoftmax") or (
            reads_softmax and node.op in _BEFORE_PRODUCT
        ):
            probabilities.update(filter(None, node.outputs))
    return False


def _residual_size(nodes: Sequence[Node], inputs: Sequence[str]) -> tuple[int, int]:
    """Returns a ResNet's numbers of convolutions and residual blocks, or zeros for other graphs."""
    activations = _activations(nodes, inputs)
    convolutions = sum(node.op in _CONVOLUTIONS for node in nodes)
    blocks = sum(
        node.op in ("Add", "QLinearAdd", "Sum")
        and sum(name in activations for name in node.inputs) == 2
        for node in nodes
    )
    if blocks < RESIDUAL_BLOCKS_MIN or convolutions < 2 * blocks:
        return 0, 0
    return convolutions, blocks
