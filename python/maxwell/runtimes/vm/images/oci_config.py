"""Converts the `config` object of an OCI or Docker image."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec

from maxwell.runtimes.vm.images.image_file import ImageConfig
from maxwell.runtimes.vm.protocol import printable

if TYPE_CHECKING:
    from collections.abc import Iterable

_Text = Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")]


class _Healthcheck(msgspec.Struct, rename="pascal"):
    test: list[str] | None = None


class RunConfig(msgspec.Struct, rename="pascal"):
    """The settings that affect a running container. Docker writes null for an empty one."""

    env: list[str] | None = None
    entrypoint: tuple[_Text, ...] | None = None
    cmd: tuple[_Text, ...] | None = None
    user: _Text | None = None
    working_dir: _Text | None = None
    exposed_ports: dict[str, object] | None = None
    volumes: dict[str, object] | None = None
    stop_signal: str | None = None
    healthcheck: _Healthcheck | None = None

    def environment(self) -> dict[str, str]:
        pairs = (entry.partition("=") for entry in self.env or [] if "\0" not in entry)
        return {name: value for name, separator, value in pairs if name and separator}

    def image_config(self, file_losses: Iterable[str]) -> ImageConfig:
        unapplied: list[str] = []
        if self.exposed_ports:
            unapplied.append(f"EXPOSE {' '.join(sorted(self.exposed_ports))}")
        if self.volumes:
            unapplied.append(f"VOLUME {' '.join(sorted(self.volumes))} (discarded on exit)")
        if (self.stop_signal or "15").upper() not in {"15", "TERM", "SIGTERM"}:
            unapplied.append(f"STOPSIGNAL {self.stop_signal} (SIGTERM is sent)")
        if self.healthcheck and self.healthcheck.test not in (None, [], ["NONE"]):
            unapplied.append("HEALTHCHECK")
        unapplied += file_losses
        return ImageConfig(
            # `ENTRYPOINT [""]` clears the base image's entry point.
            entrypoint=() if self.entrypoint == ("",) else self.entrypoint or (),
            cmd=self.cmd or (),
            user=self.user or "",
            workdir=self.working_dir or "",
            unapplied=tuple(printable(text.encode(errors="replace")) for text in unapplied),
        )
