"""Builds a template: reuses the cached steps, runs the others, and stores the image.

A *task* here is a step of the template that runs a command. Its changes to the files are a *layer*,
which is cached under a digest of everything before it. A build with a *recipe* repeats an earlier
one, whose image has been evicted from the cache.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import stat
import tarfile
from contextlib import AsyncExitStack
from http import HTTPStatus
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.e2b.build_plan import Settings
from maxwell.node.e2b.build_vm import build_sandbox, run_action, send_archive, try_start
from maxwell.node.e2b.errors import E2bError, as_e2b_error, invalid
from maxwell.node.e2b.guest_layers import receive_layer, temporary_directory
from maxwell.node.e2b.recipes import origin_of
from maxwell.node.e2b.template_store import Template, in_background
from maxwell.node.e2b.work_slots import NamedLocks, WorkSlots
from maxwell.runtimes.vm.images.cache import trim_cache
from maxwell.runtimes.vm.images.delta import open_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.image_file import ImageConfig, Metadata, TemplateInfo
from maxwell.runtimes.vm.images.layer_cache import read_layer
from maxwell.runtimes.vm.images.layered_tree import LayeredTree
from maxwell.runtimes.vm.images.layering import ACTION
from maxwell.runtimes.vm.images.origins import find_evicted
from maxwell.runtimes.vm.images.staging import translate_os_errors
from maxwell.runtimes.vm.images.store import held, keep_image, resolve_image
from maxwell.runtimes.vm.images.template_images import add_names, remove_names
from maxwell.runtimes.vm.images.usage import claimed
from maxwell.runtimes.vm.images.users import SANDBOX_HOME, resolve_user, with_sandbox_user

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from pathlib import Path

    from maxwell.node.e2b.build_plan import Action, Definition
    from maxwell.node.e2b.build_uploads import BuildUploads
    from maxwell.node.e2b.builds import Build
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.creation import SandboxFactory
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.template_store import TemplateStore
    from maxwell.runtimes.vm.images.layer_cache import Layer
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.images.template_images import TemplateImages
    from maxwell.runtimes.vm.images.users import Account

BUILD_S_MAX: Final = 2 * 3_600
"""Excludes the time in the queue."""
_FORMAT_VERSION: Final = 1
_FINALIZE: Final = "finalize"
_CANNOT_RUN: Final = 'cannot run "/bin/sh"'
_ACCOUNT_BYTES_MAX: Final = 1 << 20
_GUEST_DIRECTORIES: Final = ("/dev", "/proc", "/run", "/sys", SANDBOX_HOME)
"""A sandbox may have other files in these than its image has."""


class _Task(NamedTuple):
    number: int
    title: str
    action: Action
    is_forced: bool


class _Work(NamedTuple):
    build: Build
    caller: Caller
    images: TemplateImages
    base: Image
    directory: Path
    layers: list[Layer]

    def key(self, inputs: object) -> str:
        """Returns a digest of the files so far, and of what is done with them next."""
        parts = [_FORMAT_VERSION, self.base.digest, [x.hex_digest for x in self.layers], inputs]
        return hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()

    def group_key(self, group: list[_Task]) -> str:  # The cache key of one of `_groups`.
        return self.key([task.action for task in group] if group[1:] else group[0].action)

    def new_path(self) -> Path:
        return self.directory / secrets.token_hex(8)

    def begin(self, task: _Task, note: str = "") -> None:
        self.build.step = str(task.number)
        self.build.tail.clear()
        self.build.log(f"[{task.number}] {task.title}{note}")


class Builder:
    """Runs builds, a few at a time."""

    def __init__(
        self, factory: SandboxFactory, templates: TemplateStore, uploads: BuildUploads
    ) -> None:
        self._factory, self._templates, self._uploads = factory, templates, uploads
        self._slots, self._names = WorkSlots(), NamedLocks()

    async def run(self, build: Build, caller: Caller, definition: Definition) -> None:
        """Holds the base image while `_build` works; raises `E2bError` or `MaxwellError`."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(in_background, trim_cache)
            # Harnesses request the same template many times at once.
            await stack.enter_async_context(self._names.of(build.name.repository))
            if build.recipe:  # A newer build may have taken its tags.
                build.tags = [x for x in build.tags if find_evicted(build.name.image_name(x))]
            base = await self._base(build, definition)
            stack.enter_context(await in_background(held, base))
            await in_background(resolve_image, base.digest)
            directory = await stack.enter_async_context(temporary_directory())
            with translate_os_errors(ACTION):
                if base.is_cached:
                    stack.enter_context(claimed(base.path, "build"))
                origin = await origin_of(build, caller, definition, base, self._uploads)
                images = self._templates.images_of(caller.grant_id, origin, build.progress)
                await self._build(_Work(build, caller, images, base, directory, []), definition)
            image = await self._templates.lease(f"{build.name.id}:{build.id}", caller)
            if image and image.is_cached and origin is None:  # It must never be evicted.
                await in_background(keep_image, image)

    async def _base(self, build: Build, definition: Definition) -> Image:
        grant_id = build.name.grant_id
        build.log(f"FROM {(definition.from_template or definition.from_image or '')[:300]}")
        if build.recipe:
            return await in_background(resolve_image, build.recipe.base_digest, build.progress)
        if definition.from_template:
            return await self._templates.find_image(definition.from_template, grant_id)
        reference = definition.from_image or ""
        return await self._templates.base_image(reference, grant_id, build.progress)

    async def _build(self, work: _Work, definition: Definition) -> None:
        """Gives the template's names to an image, with as little work as possible.

        1. The leading layers that are cached or need no VM are added to `work.layers`.
        2. If no task remains and an equal image exists, that image gets the names.
        3. Otherwise a sandbox runs any remaining tasks and the start command, and an image is made.

        With `boots`, the image is booted once before it is named, so that its first sandbox starts
        fast. `metadata` is a function because its key includes the layers that have been added.
        """
        build = work.build
        settings, tasks = _plan(work, definition)
        info = _template_info(work, definition)
        config = work.base.config or ImageConfig()
        config = replace(config, user=settings.user, workdir=settings.workdir)
        names = [build.name.image_name(tag) for tag in (*build.tags, build.id)]

        def metadata() -> Metadata:
            template = replace(info, key=work.key([settings.env, config, info]))
            description = work.base.description
            return Metadata(
                env=settings.env, description=description, config=config, template=template
            )

        # USER and WORKDIR are mere settings, and an inherited start command is tried again only if
        # a real command may have broken it.
        has_commands = not all(task.action.is_setting for task in tasks)
        has_start = bool(info.start_command or info.ready_command)
        tries_start = has_start and bool(
            has_commands or definition.start_cmd or definition.ready_cmd
        )
        tasks = await _skip_without_vm(work, tasks)
        boots = has_commands or tries_start or bool(tasks)

        async def boot(image: Image) -> None:
            if boots:
                await self._templates.boot(image, build.log)

        build.step = _FINALIZE
        if not tasks and not definition.force:  # Look for an image that is already equal.
            wanted = metadata().template
            for image in await in_background(work.images.list):
                if image.template == wanted and await self._templates.leases.take(
                    work.caller, image
                ):
                    build.log("the template is unchanged")
                    await boot(image)
                    await self._templates.require_writable(build.name, build.tags)
                    return await in_background(add_names, image, names)
        build.log("waiting for a turn to build")
        async with self._slots.take(work.caller.grant_id):
            # A sandbox also proves that a tenant may use the machine that `boot` starts.
            if tasks or tries_start or (boots and info.grant_id):
                try:
                    async with asyncio.timeout(BUILD_S_MAX):
                        await self._run_in_vm(work, tasks, settings, info)
                except TimeoutError:
                    raise invalid(f"the build took over {BUILD_S_MAX // 3_600} hours") from None
            build.log("writing the image")
            await self._templates.require_writable(build.name, build.tags)
            return await store_image(
                work.caller, work.images, work.base, work.layers, metadata(), names, boot
            )

    async def _run_in_vm(
        self, work: _Work, tasks: list[_Task], settings: Settings, info: TemplateInfo
    ) -> None:
        build, image = work.build, work.base
        async with AsyncExitStack() as stack:
            if work.layers:
                build.log("restoring the cached steps")
                owner = TemplateInfo(name=info.name, grant_id=info.grant_id)
                metadata = Metadata(env=image.env, config=ImageConfig(), template=owner)
                image, hold = await in_background(work.images.add, image, work.layers, metadata, ())
                stack.enter_context(hold)
            build.log("starting a sandbox")
            machine = Template(
                image.digest, image.digest, cores=info.cores, memory_mib=info.memory_mib
            )
            sandbox = await stack.enter_async_context(
                build_sandbox(self._factory, work.caller, machine, build.id)
            )
            group_ends = {group[-1].number: group for group in _groups(tasks)}
            for index, task in enumerate(tasks):
                for later in filter(None, (x.action.files_hash for x in tasks[index:])):
                    await self._uploads.has(info.grant_id, later)  # This postpones its expiry.
                work.begin(task)
                try:
                    await self._run_task(work, sandbox, task.action)
                    if group := group_ends.get(task.number):
                        await _save_layer(work, sandbox, group)
                except (E2bError, MaxwellError) as error:
                    raise _failure(build, f"step {task.number} ({task.title})", error) from None
            build.step = _FINALIZE
            build.tail.clear()
            if (start := info.start_command) or info.ready_command:
                build.log("trying the start and ready commands")
                try:
                    await try_start(sandbox, settings, start, info.ready_command, build.log_output)
                except E2bError as error:
                    raise _failure(build, "the template's start", error) from None

    async def _archive(self, work: _Work, files_hash: str) -> Path:
        if (recipe := work.build.recipe) is None:
            return await self._uploads.path(work.caller.grant_id, files_hash)
        path = work.directory / "archive"
        await asyncio.to_thread(path.write_bytes, recipe.archives[files_hash])
        return path

    async def _run_task(self, work: _Work, sandbox: Sandbox, action: Action) -> None:
        if action.files_hash:
            await send_archive(sandbox, await self._archive(work, action.files_hash))
        if status := await run_action(sandbox, action, work.build.log_output):
            if any(_CANNOT_RUN in line for line in work.build.tail):
                raise invalid("RUN needs an image that has /bin/sh")
            raise invalid(f"exit status {status}")


async def _save_layer(work: _Work, sandbox: Sandbox, group: list[_Task]) -> None:
    key, path = work.group_key(group), work.new_path()
    used_bytes = work.base.whole_bytes + sum(layer.disk_bytes for layer in work.layers)
    layer = await receive_layer(sandbox, "layer", path, work.images, used_bytes)
    await in_background(work.images.cache.add, key, layer)
    await in_background(trim_cache)
    work.layers.append(layer)


async def store_image(
    caller: Caller,
    images: TemplateImages,
    base: Image,
    layers: Sequence[Layer],
    metadata: Metadata,
    names: Sequence[str],
    boot: Callable[[Image], Awaitable[None]],
) -> None:
    """Stores an image and names it after `boot`, unless its owner's grant ends meanwhile."""
    await caller.require_active_grant()
    image, hold = await in_background(images.add, base, layers, metadata, ())
    with hold:
        await boot(image)
        await in_background(add_names, image, names)
    try:
        await caller.require_active_grant()
    except E2bError:
        await in_background(remove_names, names)
        raise


def _plan(work: _Work, definition: Definition) -> tuple[Settings, list[_Task]]:
    """Only a base template passes on its user and directory, as with E2B's service."""
    config = (definition.from_template and work.base.config) or ImageConfig()
    settings = Settings(work.base.env, config.user, config.workdir)
    tasks: list[_Task] = []
    is_forced = bool(definition.force)
    for number, step in enumerate(definition.steps, 1):
        work.build.step = str(number)
        is_forced = is_forced or bool(step.force)
        if (action := settings.apply(step)) is not None:
            tasks.append(_Task(number, step.title, action, is_forced))
    return settings, tasks


def _template_info(work: _Work, definition: Definition) -> TemplateInfo:
    build = work.build
    base = (definition.from_template and work.base.template) or TemplateInfo(name="")
    start_command, ready_command = definition.start_and_ready(base)
    return TemplateInfo(
        name=build.name.name,
        grant_id=build.name.grant_id,
        cores=build.cores or base.cores,
        memory_mib=build.memory_mib or base.memory_mib,
        start_command=start_command,
        ready_command=ready_command,
    )


def _groups(tasks: list[_Task]) -> list[list[_Task]]:
    """Returns the tasks of each layer. USER and WORKDIR share that of the next command."""
    groups: list[list[_Task]] = []
    for task in tasks:
        if not groups or not groups[-1][-1].action.is_setting:
            groups.append([])
        groups[-1].append(task)
    return groups


async def _skip_without_vm(work: _Work, tasks: list[_Task]) -> list[_Task]:
    """Adds the layers that need no VM to `work`, and returns the tasks that remain."""
    for group in _groups(tasks):
        is_cached = await _add_cached(work, group)
        if not (is_cached or await _add_from_host(work, group)):
            return tasks[tasks.index(group[0]) :]
        for task in group:
            work.begin(task, " (cached)" if is_cached else "")
    return []


async def _add_cached(work: _Work, group: list[_Task]) -> bool:
    layer = await in_background(work.images.cache.find, work.group_key(group), work.new_path())
    if layer is None or group[-1].is_forced:
        return False
    work.layers.append(layer)
    return True


async def _add_from_host(work: _Work, group: list[_Task]) -> bool:
    if not group[-1].action.is_setting:
        return False
    actions = [task.action for task in group]
    layers = await in_background(run_on_host, work.base.path, work.layers, actions, work.directory)
    work.layers.extend(layers or ())
    return layers is not None


def _failure(build: Build, subject: str, error: Exception) -> E2bError:
    lines = [f"{subject} failed: {as_e2b_error(error).message}", *build.tail]
    return E2bError(HTTPStatus.BAD_REQUEST, "\n".join(lines))


class _NeedsVmError(Exception):
    """Only the agent can carry out a step, or report why it fails."""


def run_on_host(
    base: Path, layers: Sequence[Layer], actions: Sequence[Action], directory: Path
) -> list[Layer] | None:
    """Carries out USER and WORKDIR steps by reading the image, which saves starting a VM. Blocks.

    Returns a layer for each new working directory, or None if the actions need a VM after all.
    """
    added: list[Layer] = []
    with open_image(base) as content:
        tree = LayeredTree(Inodes(content), (layer.path for layer in layers))
        try:
            passwd, group = _read(tree, "/etc/passwd"), _read(tree, "/etc/group")
            accounts = with_sandbox_user(passwd, group)
            for action in actions:
                *workdir, user = action.command[3:]  # A USER step has no directory.
                if not all(user.split(":")):
                    return None
                owner = resolve_user(user, *accounts)
                if workdir == [SANDBOX_HOME] and accounts != (passwd, group):
                    continue  # Each sandbox creates it together with the user.
                if workdir and (data := _directory_layer(tree, workdir[0], owner)):
                    path = directory / f"workdir-{len(added)}"
                    path.write_bytes(data)
                    added.append(read_layer(path))
                    tree.add_layer(path)
        except _NeedsVmError, ConfigError:
            return None
    return added


def _read(tree: LayeredTree, path: str) -> bytes:
    file = tree.find(path)
    if file is None or not stat.S_ISREG(file.mode) or file.size_bytes > _ACCOUNT_BYTES_MAX:
        raise _NeedsVmError
    return b"".join(tree.parts(file))


def _directory_layer(tree: LayeredTree, text: str, owner: Account) -> bytes:
    """Returns a layer that creates a directory, or nothing if it exists."""
    if (file := tree.find(text)) and stat.S_ISDIR(file.mode):
        return b""
    path, data = PurePosixPath("/", text.lstrip("/")), b""
    is_long = len(f".{path}".encode()) >= tarfile.LENGTH_NAME
    if is_long or "/.wh." in text or any(map(path.is_relative_to, _GUEST_DIRECTORIES)):
        raise _NeedsVmError
    for part in [*reversed(path.parents[:-1]), path]:
        member = tarfile.TarInfo(f".{part}")
        member.uid, member.gid, member.mode = owner.uid, owner.gid, 0o755
        member.mtime = tree.root.modified_unix_s  # Equal builds give equal images.
        if file := tree.find(str(part)):
            if not stat.S_ISDIR(file.mode):
                raise _NeedsVmError
            member.uid, member.gid, member.mode = file.uid, file.gid, file.mode
            member.mtime = file.modified_unix_s
        data += _directory_header(member)
    return data + bytes(2 * tarfile.BLOCKSIZE)


def _directory_header(member: tarfile.TarInfo) -> bytes:
    """Encodes a directory as the agent does. `tarfile` would add a slash to its name."""
    header = bytearray(member.tobuf(tarfile.GNU_FORMAT))
    header[148:157] = b" " * 8 + tarfile.DIRTYPE  # The checksum, blank while summing, and the type.
    header[148:155] = b"%06o\0" % sum(header)
    return bytes(header)
