"""Adapts the nats-py client. This overrides private methods, so the nats-py version is pinned."""

from __future__ import annotations

from nats.aio.client import Client
from nats.errors import Error as NatsError

from maxwell.cluster.transport.credentials import load_credentials
from maxwell.errors import ConfigError


class ReconnectingClient(Client):
    """Reconnects after server errors, and reloads credentials for each connection."""

    async def _process_err(self, err_msg: str) -> None:
        if "permissions violation" in err_msg.lower() or not self.options["allow_reconnect"]:
            await super()._process_err(err_msg)
            return
        # The base class would close the client permanently.
        error = NatsError(err_msg.strip("'"))
        await self._error_cb(error)
        await self._process_op_err(error)

    def _connect_command(self) -> bytes:
        try:
            credentials = load_credentials()
        except ConfigError as error:
            raise NatsError(error.message) from error
        if credentials is not None:
            self._auth_configured = True
            self._signature_cb = credentials.sign
            self._public_nkey = credentials.public_key
            self._user_jwt_cb = (lambda: credentials.jwt) if credentials.jwt else None
        return super()._connect_command()

    async def _process_connect_init(self) -> None:
        try:
            await super()._process_connect_init()
        except Exception:
            if self._transport is not None:
                self._transport.close()  # The base class leaks a socket for each failed attempt.
            raise
