"""Re-exports `maxwell.client.aio` under its released import path."""

from maxwell.client.aio import (
    ANSWER,
    LINE_BYTES_MAX,
    AsyncNode,
    AsyncProcess,
    connect,
)
from maxwell.client.aio import (
    STREAM_TIMEOUT as ENDLESS,
)

__all__ = ["ANSWER", "ENDLESS", "LINE_BYTES_MAX", "AsyncNode", "AsyncProcess", "connect"]
