"""Sends responses to the API process once the state behind them is committed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.job_status import process_status
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.errors import MaxwellError
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.storage_status import StorageStatus


class Responder:
    """Queues responses, and replaces those of writes whose commit fails."""

    def __init__(self, channel: RpcChannel[messages.RpcRequest], storage: StorageStatus) -> None:
        self._channel = channel
        self._storage = storage
        self._awaiting_commit: dict[int, messages.Result | None] = {}
        """By ID, the requests that wait for a commit, and the responses of those that only read."""

    def respond(self, number: int, response: messages.Result) -> None:
        """Queues a response to send after the next commit, or at once if commits are failing."""
        if self._storage.error is not None and isinstance(response, messages.SubmitResult):
            # Compilation finished while writes were blocked.
            response = _uncommitted_error(self._storage.error)
        self._send(number, response)
        self._awaiting_commit[number] = None

    def respond_to_read(self, number: int, response: messages.Result) -> None:
        """Queues a response that stays valid even if the next commit fails."""
        self._send(number, response)
        self._awaiting_commit[number] = response

    def respond_with_status(
        self, number: int, entry: ProcessEntry, error: MaxwellError | None
    ) -> None:
        """Responds to a deferred request with its error, or else with the status of its job."""
        if error is not None:
            self.respond(number, messages.ErrorResult(error.code, error.message, error.hint))
        elif self._storage.error is not None:
            self.respond(number, _uncommitted_error(self._storage.error))
        else:
            self.respond(number, messages.ProcessList([process_status(entry)]))

    def on_commit_failed(self, error: MaxwellError) -> None:
        """Fails the writes that await a commit, and answers the reads."""
        for number, read in self._awaiting_commit.items():
            self._send(number, _uncommitted_error(error) if read is None else read)
        self._awaiting_commit.clear()

    def on_committed(self) -> None:
        self._awaiting_commit.clear()

    def _send(self, number: int, response: messages.Result) -> None:
        force = self._storage.error is not None
        if not self._channel.put(messages.RpcResponse(number, response), force=force):
            self._channel.put(messages.RpcResponse(number, messages.TOO_LARGE), force=force)


def _uncommitted_error(error: MaxwellError) -> messages.ErrorResult:
    """Returns the error for a request that was applied in memory but not committed."""
    text = f"{error.message}; the request will take effect once the database is writable"
    return messages.ErrorResult(error.code, text, error.hint)
