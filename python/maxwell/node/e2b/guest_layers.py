"""Receives the changes to a sandbox's files as a layer: a tar archive to put over its image."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, closing
from typing import TYPE_CHECKING, Literal

from maxwell.node.e2b.errors import invalid
from maxwell.node.e2b.guest_commands import AGENT, output_of, start_command
from maxwell.node.e2b.template_store import in_background
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.vm.images.layer_cache import read_layer
from maxwell.runtimes.vm.images.layering import ACTION
from maxwell.runtimes.vm.images.staging import staging_directory, translate_os_errors
from maxwell.runtimes.vm.protocol import printable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.runtimes.vm.images.layer_cache import Layer
    from maxwell.runtimes.vm.images.template_images import TemplateImages


@asynccontextmanager
async def temporary_directory() -> AsyncGenerator[Path]:
    """Runs `staging_directory` outside the event loop."""
    stack = ExitStack()
    with translate_os_errors(ACTION):
        path = await in_background(lambda: stack.enter_context(staging_directory()))
    try:
        yield path
    finally:
        await in_background(stack.close)


async def receive_layer(
    sandbox: Sandbox,
    scope: Literal["layer", "snapshot"],
    path: Path,
    images: TemplateImages,
    used_bytes: int,
) -> Layer:
    """Stores the changes since the previous layer, or all of them for a snapshot.

    Args:
        used_bytes: the size of the rest of the image.
    """
    request = ExecRequest(command=[AGENT, "build", scope], user="root", cwd="/")
    message = b""
    with translate_os_errors(ACTION):
        room_bytes = await in_background(images.room_bytes)
        with path.open("xb") as file, closing(await start_command(sandbox, request)) as events:
            while (event := await events.next()).exit_code is None:
                data = output_of(event)
                if not event.stdout:
                    message = (message + data)[-1_000:]
                elif (used_bytes := used_bytes + len(data)) > room_bytes:
                    raise images.too_large(room_bytes)
                else:
                    await asyncio.to_thread(file.write, data)
        if event.exit_code:
            reason = printable(message.strip(), 1_000) or f"exit status {event.exit_code}"
            raise invalid(f"cannot save the sandbox's files: {reason}")
        return await in_background(read_layer, path)
