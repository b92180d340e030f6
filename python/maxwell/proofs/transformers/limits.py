"""The limits of the transformer format, as in docs/reference/transformer-model.md.

The native module enforces them too, but it stops at the first violation and runs only after a
checkpoint's download.
"""

from __future__ import annotations

from typing import Final

VOCABULARY_MAX: Final = 1 << 18
CONTEXT_LENGTH_MAX: Final = 8192
WIDTH_MAX: Final = 2048
HEADS_MAX: Final = 64
HEAD_SIZE_MAX: Final = 256
HIDDEN_MAX: Final = 16384
LAYERS_MAX: Final = 128
WEIGHTS_MAX: Final = 1 << 31
END_TOKENS_MAX: Final = 16
