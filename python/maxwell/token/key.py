"""Re-exports `maxwell.receipts.key` under its released import path."""

from maxwell.receipts.key import (
    DATA_VARIABLE,
    KEY_FILE,
    PREFIX,
    key_path,
    node_key,
    node_signer,
    read_public_key,
    run_signer,
)
from maxwell.receipts.key import (
    format_public_key as text_of,
)

__all__ = [
    "DATA_VARIABLE",
    "KEY_FILE",
    "PREFIX",
    "key_path",
    "node_key",
    "node_signer",
    "read_public_key",
    "run_signer",
    "text_of",
]
