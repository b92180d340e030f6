"""Re-exports `maxwell.client.sync` under its released import path."""

from maxwell.client.sync import (
    CONNECT_S,
    SyncNode,
    SyncProcess,
    connect_sync,
)
from maxwell.client.sync import (
    RESPONSE_TIMEOUT_S as ANSWER_S,
)

__all__ = ["ANSWER_S", "CONNECT_S", "SyncNode", "SyncProcess", "connect_sync"]
