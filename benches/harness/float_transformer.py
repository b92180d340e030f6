"""The importer's float32 pass with its matrices in memory, the baseline for transformer proofs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from maxwell.proofs.transformers.checkpoint_config import parse_config
from maxwell.proofs.transformers.checkpoint_files import read_object
from maxwell.proofs.transformers.checkpoint_weights import map_weights
from maxwell.proofs.transformers.float_model import FloatModel, Floats, read_layer
from maxwell.proofs.transformers.importer import open_checkpoint
from maxwell.proofs.transformers.safetensors_reader import find_weight_files, read_headers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.proofs.transformers.checkpoint_weights import Affine


class FloatDecoder:
    """Runs a GPT-2 or Llama checkpoint. The first pass loads the layers."""

    def __init__(self, source: str) -> None:
        files, problems = open_checkpoint(source), list[str]()
        config = parse_config(read_object(files, "config.json") or {}, problems)
        assert config is not None, problems
        stored = read_headers(files, find_weight_files(files, problems))
        weights = map_weights(stored, config, problems)
        assert weights is not None, problems
        self._head = (weights.head or weights.embeddings).read()
        self._layers: dict[int, tuple[Floats, Floats]] = {}
        self._model = FloatModel(config, weights, self._read)

    def logits(self, tokens: Sequence[int], rows: int) -> Floats:
        """Returns the logits of the last `rows` positions."""
        return self._model.outputs(tokens)[-rows:] @ self._head.T

    def _read(self, layer: Affine) -> tuple[Floats, Floats]:
        if id(layer) not in self._layers:
            weight, bias = read_layer(layer)
            self._layers[id(layer)] = np.ascontiguousarray(weight), bias
        return self._layers[id(layer)]
