"""Shares the secrets of model keys through the nodes' rows, so that a key outlives its issuer."""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import NodeError

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.cluster.member import Member

_STORE_TIMEOUT_S: Final = 2.0


class SharedSecrets:
    """Publishes this node's secret, and reads those of its peers."""

    def __init__(self, member: Member) -> None:
        self._member, self._reconciler = member, member.reconciler
        self._known: dict[str, tuple[str, bytes]] = {}
        """Each peer's secret, as published and decrypted, by the ID of its state directory."""

    def publish(self, secret: bytes) -> None:
        """Updates this node's row after a change of its token or of the cluster's key file."""
        reconciler, text = self._reconciler, ""
        if self._decrypt(reconciler.metrics.key_secret) == secret:
            return
        with suppress(NodeError):  # Without the key file, it can only withdraw the old secret.
            text = b64encode(self._member.env.encrypt_message(secret)).decode()
        if text != reconciler.metrics.key_secret:
            reconciler.metrics = replace(reconciler.metrics, key_secret=text)
            reconciler.request_heartbeat()
            self._member.wake()

    async def await_stored(self) -> None:
        """Waits briefly for the cluster to have this node's secret."""
        reconciler = self._reconciler

        def is_stored() -> bool:
            row = reconciler.nodes.get(reconciler.name)
            return row is not None and row.key_secret == reconciler.metrics.key_secret

        await self._member.wait_until(is_stored, timeout_s=_STORE_TIMEOUT_S)

    def load(self) -> list[bytes]:
        """Returns the current secrets of the other nodes, including those that are gone."""
        # A renamed node leaves a row behind, whose secret it may have replaced since.
        latest = {row.id: row for row in sorted(self._reconciler.nodes.values(), key=self._recency)}
        latest.pop(self._reconciler.metrics.id, None)
        for id_, row in latest.items():
            text, secret = self._known.get(id_, ("", b""))
            if not secret or text != row.key_secret:
                self._known[id_] = row.key_secret, self._decrypt(row.key_secret)
        return [secret for id_ in latest if (secret := self._known[id_][1])]

    def _recency(self, row: NodeRow) -> tuple[bool, bool, int]:
        return row.is_up, not row.is_removed, self._reconciler.membership.revisions.get(row.name, 0)

    def _decrypt(self, text: str) -> bytes:
        try:
            return self._member.env.decrypt_message(b64decode(text)) if text else b""
        except NodeError:
            return b""
