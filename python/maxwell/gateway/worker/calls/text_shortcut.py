"""Forwards the events that only continue a stream's text, without waking the call's task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell._native import TextRelay

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.parsing.response_reader import StreamReader
    from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
    from maxwell.gateway.worker.serving.client_stream import ClientStream


class TextShortcut:
    """Runs a `TextRelay` during each wait for the provider.

    Args:
        is_released: returns whether the client gets the events, which may be withheld at first.
    """

    def __init__(
        self,
        reader: StreamReader,
        output: OutputEstimate,
        client: ClientStream,
        is_released: Callable[[], bool],
    ) -> None:
        self._reader = reader
        self._output = output
        self._client = client
        self._is_released = is_released

    def open(self, *, is_chunked: bool) -> TextRelay | None:
        """Returns a relay, if the stream is within a text and the client keeps up."""
        template, client = self._reader.template, self._client
        if template is not None and self._is_released() and client.takes_raw_chunks:
            descriptor, digest = client.connection.socket.fileno(), self._reader.add_undecoded
            relay = self._output.relay = TextRelay(template, descriptor, digest, is_chunked)
            # Another client may get the descriptor's number next.
            client.connection.on_lost.insert(0, relay.disconnect)
        return self._output.relay

    def close(self, relay: TextRelay, /) -> None:
        """Accounts for what the relay has forwarded."""
        self._output.relay = None
        self._client.connection.on_lost.remove(relay.disconnect)
        self._output.add_similar(relay.text_bytes, relay.silent_s())
        relay.flush()
        if relay.unsent:
            self._client.finish_chunk(relay.unsent)
