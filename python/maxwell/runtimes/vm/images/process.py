"""Combines a job's command and user with the settings of its image."""

from __future__ import annotations

import posixpath
import re
import shlex
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.schema import ENTRY_POINT
from maxwell.errors import ConfigError
from maxwell.runtimes.vm.images.delta import open_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.image_file import ImageConfig
from maxwell.runtimes.vm.images.names import DEFAULT_NAME
from maxwell.runtimes.vm.images.staging import translate_os_errors
from maxwell.runtimes.vm.images.users import Account, resolve_user, with_sandbox_user
from maxwell.runtimes.vm.protocol import printable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from maxwell.runtimes.vm.images.store import Image

PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
BUILT_IMAGE_ENV: Final = {"PATH": PATH, "LANG": "C.UTF-8"}
_ROOT: Final = re.compile(r"(root|0)?(:(root|0)?)?")


class ImageProcess(NamedTuple):
    """The process to start in an image."""

    argv: tuple[str, ...]
    account: Account
    directory: str
    """Empty selects the job's working directory."""
    warnings: tuple[str, ...]


def resolve_process(
    image: Image, command: Sequence[str], user: str, shared: Collection[str] = ("/",)
) -> ImageProcess:
    """Returns the image's own process for `ENTRY_POINT`. Otherwise `user` defaults to root.

    `shared` has the directories of the guest that are copied back.

    Raises:
        ConfigError: MX1001 if there is nothing to run, or the user is unknown.
    """
    command = () if tuple(command) == ENTRY_POINT else command
    config = image.config or ImageConfig()
    directory = posixpath.normpath(f"/{config.workdir.lstrip('/')}")
    texts = list(_warnings(image, command, user))
    if not command and not any(map(PurePosixPath(directory).is_relative_to, shared)):
        texts.append(
            f"the entry point runs in {directory}, which is not copied back; to keep its results, "
            "have it write to the job's working directory or a --dir"
        )
    warnings = tuple(printable(text.encode(errors="replace"), 1_000) for text in texts)
    if command:
        account = _read_account(image, user) if user else Account()
        return ImageProcess(tuple(command), account, "", warnings)
    if not (argv := (*config.entrypoint, *config.cmd)):
        earlier = "" if image.config else ", or import the image again: earlier releases kept none"
        raise ConfigError(
            f"no command was given, and the image {image.label} has no ENTRYPOINT or CMD",
            code="MX1001",
            hint=f"give a command{earlier}",
        )
    return ImageProcess(argv, _read_account(image, user or config.user), directory, warnings)


def interactive_command(image: Image, command: tuple[str, ...]) -> tuple[str, ...]:
    """Replaces `ENTRY_POINT` with a shell if the image has no entry point."""
    if command != ENTRY_POINT or (image.config and (image.config.entrypoint or image.config.cmd)):
        return command
    with translate_os_errors("read the image"), open_image(image.path) as file:
        return ("/bin/bash" if Inodes(file).find("/bin/bash") else "/bin/sh",)


def process_variables(
    image: Image, account: Account, passed: Mapping[str, str], explicit: Collection[str]
) -> dict[str, str]:
    """Returns a command's variables. Of those `passed`, only `explicit` ones beat the image's."""
    overrides = {name: value for name, value in passed.items() if name in explicit}
    return {"HOME": account.home, "PATH": PATH, **passed, **image.env, **overrides}


def _read_account(image: Image, user: str) -> Account:
    with translate_os_errors("read the image"), open_image(image.path) as file:
        passwd, group = map(Inodes(file).read_file, ("/etc/passwd", "/etc/group"))
    if image.template:  # A build without a VM has not added the user to the files.
        passwd, group = with_sandbox_user(passwd, group)
    return resolve_user(user, passwd, group)


def _warnings(image: Image, command: Sequence[str], user: str) -> Iterator[str]:
    if (config := image.config) is None:
        if not _ROOT.fullmatch(user) and DEFAULT_NAME not in image.names:
            yield (
                f"root owns all files in {image.label}, which is from an earlier release; a new "
                "import keeps their owners"
            )
        return
    if command and (skipped := list(_skipped_settings(config, command, user))):
        yield f"image settings that apply only without a command: {', '.join(skipped)}"
    if config.unapplied:
        yield config.unapplied_warning


def _skipped_settings(config: ImageConfig, command: Sequence[str], user: str) -> Iterator[str]:
    if tuple(command[: len(config.entrypoint)]) != config.entrypoint:
        yield f"ENTRYPOINT {shlex.join(config.entrypoint)[:200]}"
    if not user and not _ROOT.fullmatch(config.user):
        yield f"USER {config.user} (see --user)"
    if config.workdir.strip("/"):
        yield f"WORKDIR {config.workdir}"
