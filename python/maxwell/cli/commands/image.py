"""`maxwell image`: manages the root images of VMs, and builds bootable node images."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import (
    print_data,
    print_hint,
    print_json,
    print_maxwell_error,
    print_note,
    print_warning,
    printable,
)
from maxwell.cli.ui.step_progress import step_progress
from maxwell.errors import VmError
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.runtimes.vm.images.removal import Removal
    from maxwell.runtimes.vm.images.store import Image

json_option = click.option("--json", is_flag=True, help="Print as JSON.")
package_option = click.option(
    "-p", "--package", "packages", multiple=True, metavar="PACKAGE",
    help="Install a Debian package. Can be repeated.",
)  # fmt: skip


@click.group(subcommand_metavar="build|import|ls|node|rm ...")
@common_options
def command() -> None:
    """Build, import, list and remove VM images, or build a bootable node.

    VM images are stored on this machine by digest, in MAXWELL_VM_DIR (default:
    ~/.local/share/maxwell/vm). Select one with `maxwell run --image`. No subcommand needs root.
    """


@command.command()
@click.option(
    "-t", "--tag", "names", multiple=True, metavar="NAME[:TAG]",
    help="Name of the image. Can be repeated. Default: `default`, the image that --vm uses.",
)  # fmt: skip
@package_option
@click.option(
    "--pip", "pip_packages", multiple=True, metavar="REQUIREMENT",
    help="Install a Python package with pip. Can be repeated.",
)  # fmt: skip
@click.option(
    "-r", "--requirement", "requirements", multiple=True, metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Install the Python packages in a requirements file. Can be repeated.",
)  # fmt: skip
@click.option("--if-missing", is_flag=True, help="Keep an existing image that has these names.")
@click.option("--update-kernel", is_flag=True, help="Download the guest kernel again.")
@json_option
@common_options
@click.pass_obj
def build(
    settings: Settings,
    *,
    names: tuple[str, ...],
    packages: tuple[str, ...],
    pip_packages: tuple[str, ...],
    requirements: tuple[Path, ...],
    if_missing: bool,
    update_kernel: bool,
    json: bool,
) -> int:
    """Build an image with Python, pip and git. Uses this system's package sources.

    Prints the image's digest. Also downloads the guest kernel if it is not cached, so that VMs then
    start without a network. The name code-interpreter-v1 adds IPython, matplotlib, NumPy, pandas
    and Pillow, and coding-v1 adds a C and C++ compiler and Node.js.
    """
    from maxwell.runtimes.vm.images.build import build_image, check_build
    from maxwell.runtimes.vm.images.kernel import ensure_kernel
    from maxwell.runtimes.vm.images.names import DEFAULT_NAME, require_name
    from maxwell.runtimes.vm.images.store import find_image, is_intact, keep_image
    from maxwell.runtimes.vm.images.tools import require_x86_64

    require_x86_64()
    names = tuple(map(require_name, names or [DEFAULT_NAME]))
    image = find_image(names[0]) if if_missing else None
    if image is None or not set(names) <= set(image.names) or not is_intact(image):
        image = None
        check_build(packages)
    elif image.is_cached:
        keep_image(image)
    with _clean_up_on_signals(), step_progress(settings) as progress:
        ensure_kernel(progress, update=update_kernel)
        image = image or build_image(
            names,
            packages=packages,
            pip_packages=pip_packages,
            requirements=requirements,
            progress=progress,
        )
    _print_image(image, settings, json=json)
    return 0


@command.command("import")
@click.argument("source")
@click.option(
    "-t", "--tag", "names", multiple=True, metavar="NAME[:TAG]",
    help="Name of the image. Can be repeated. Default: its name in SOURCE.",
)  # fmt: skip
@click.option(
    "--insecure", is_flag=True,
    help="Allow a registry without TLS or with an unverified certificate.",
)  # fmt: skip
@json_option
@common_options
@click.pass_obj
def import_(
    settings: Settings, *, source: str, names: tuple[str, ...], insecure: bool, json: bool
) -> int:
    """Import a Docker or OCI image, and print its digest.

    SOURCE is a registry reference such as python:3-slim, a file from `docker save`, an OCI archive
    or layout, or docker-daemon:NAME:TAG. The image keeps its files' owners and modes, and its ENV.
    Its ENTRYPOINT, CMD, USER and WORKDIR apply to a job without a command. Needs skopeo and umoci.
    """
    from maxwell.runtimes.vm.images.cache import trim_cache
    from maxwell.runtimes.vm.images.importer import import_image

    with _clean_up_on_signals(), step_progress(settings) as progress:
        image = import_image(source, names, insecure=insecure, progress=progress)
        trim_cache()
    if image.config and image.config.unapplied:
        print_warning(printable(image.config.unapplied_warning))
    _print_image(image, settings, json=json)
    return 0


@command.command()
@click.option("--verify", is_flag=True, help="Check each image against its digest.")
@json_option
@common_options
@click.pass_obj
def ls(settings: Settings, *, verify: bool, json: bool) -> int:
    """List the images, newest first.

    A cached image was pulled or built on demand, and may be evicted to stay within
    --image-cache-max. To keep one, import it.
    """
    from maxwell.runtimes.vm.images.store import corrupt_error, is_corrupt, list_images

    images = list_images()
    if json:
        print_json({"schema": "maxwell.images/1", "images": [_record(x) for x in images]})
    elif images:
        _print_table(images)
    elif not settings.quiet:
        print_hint("no images yet; `maxwell image build` or `maxwell image import` adds one")
    errors = [corrupt_error(x) for x in images if verify and is_corrupt(x)]
    if errors:
        raise errors[0].with_more(errors[1:])
    return 0


@command.command()
@click.option(
    "-o", "--output", metavar="FILE", type=click.Path(readable=False, path_type=Path),
    help="The image file to write. Default: node.img.",
)  # fmt: skip
@click.option(
    "--size", metavar="SIZE",
    help="Size of the sparse file, such as 32GiB. Default: the system and 3 GiB for the state.",
)  # fmt: skip
@click.option(
    "--config", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Copy this file to the boot partition as maxwell.toml, with the files that it names.",
)  # fmt: skip
@click.option(
    "--update", is_flag=True,
    help="Replace the system in an existing image, and keep its state and configuration.",
)  # fmt: skip
@click.option("-f", "--force", is_flag=True, help="Overwrite an existing file, with all its state.")
@click.option(
    "--export-root", metavar="DIR", type=click.Path(readable=False, path_type=Path),
    help="Instead of an image, write the files that update a node's disk.",
)  # fmt: skip
@package_option
@click.option(
    "--extra", "extras", multiple=True, metavar="NAME",
    help="Install an extra of Maxwell, such as proofs. `cluster` is included. Can be repeated.",
)  # fmt: skip
@click.option("--refresh", is_flag=True, help="Download current packages instead of cached ones.")
@json_option
@common_options
@click.pass_obj
def node(
    settings: Settings,
    *,
    output: Path | None,
    size: str | None,
    config: Path | None,
    update: bool,
    force: bool,
    export_root: Path | None,
    packages: tuple[str, ...],
    extras: tuple[str, ...],
    refresh: bool,
    json: bool,
) -> int:
    """Build a UEFI disk image that boots into a node.

    The image contains Debian 13 and this installation of Maxwell. Only regular files are written.
    See `maxwell docs bare-metal`.
    """
    from maxwell.node_image.build.builder import Contents, build_node_image, export_node_root
    from maxwell.units import parse_bytes

    if update and force:
        raise click.UsageError("--update keeps the state and --force erases it; give only one")
    if export_root and (output or size or config or update or force):
        raise click.UsageError(
            "--export-root cannot be used with --output, --size, --config, --update or --force"
        )
    contents = Contents(packages=packages, extras=extras, refresh=refresh)
    path = export_root or output or Path("node.img")
    with _clean_up_on_signals(), step_progress(settings) as progress:
        if export_root:
            export_node_root(path, contents, progress)
        else:
            build_node_image(
                path,
                contents,
                existing="update" if update else "overwrite" if force else "refuse",
                size_bytes=None if size is None else parse_bytes(size, what="--size"),
                config=config,
                progress=progress,
            )
    if json:
        print_json({"schema": "maxwell.node-image/1", "path": str(path.absolute())})
        return 0
    click.echo(printable(str(path)))
    if not settings.quiet:
        print_hint("`maxwell docs bare-metal` explains how to write it to a disk")
    return 0


@command.command()
@click.argument("references", nargs=-1, metavar="IMAGE...")
@click.option("--untagged", is_flag=True, help="Remove all images that have no name and no VM.")
@click.option("-f", "--force", is_flag=True, help="Remove an image even if a VM uses it.")
@json_option
@common_options
def rm(*, references: tuple[str, ...], untagged: bool, force: bool, json: bool) -> int:
    """Remove images and their template snapshots.

    IMAGE is a name, a digest or a digest prefix. If an image has several names, giving one of them
    removes only that name. An image that a running or suspended VM uses is kept.
    """
    from maxwell.runtimes.vm.images.removal import remove_image, remove_untagged

    if not references and not untagged:
        raise click.UsageError("give an IMAGE or --untagged")
    removals: list[Removal] = []
    code = 0
    for reference in references:
        try:
            removals.append(remove_image(reference, force=force))
        except VmError as error:
            print_maxwell_error(error)
            code = error.exit_code
    if untagged:
        removals += remove_untagged()
    for removal in removals:
        for warning in removal.warnings:
            print_warning(warning)
        if not json:
            for name in removal.untagged:
                click.echo(f"untagged {name}")
            if removal.deleted:
                click.echo(f"deleted {removal.digest}")
    if json:
        print_json({"schema": "maxwell.image-removals/1", "removed": removals})
    return code


@contextmanager
def _clean_up_on_signals() -> Generator[None]:
    """Makes SIGTERM and SIGHUP unwind the stack, which stops tools and deletes temporary files."""

    def exit_on(number: int, _frame: object) -> None:
        raise click.exceptions.Exit(128 + number)

    numbers = [x for x in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(x) is signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, exit_on)
    try:
        with wake_on_signals():
            yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _record(image: Image) -> dict[str, object]:
    import msgspec

    return {**msgspec.structs.asdict(image), "path": str(image.path)}


def _print_image(image: Image, settings: Settings, *, json: bool) -> None:
    from maxwell.units import format_bytes

    if json:
        print_json({"schema": "maxwell.image/1", **_record(image)})
        return
    if not settings.quiet:
        print_note(
            f"image {', '.join(image.names) or image.label}, {format_bytes(image.size_bytes)}"
        )
    click.echo(image.digest)


def _print_table(images: list[Image]) -> None:
    import time

    from rich.table import Table

    from maxwell.units import format_bytes

    table = Table.grid(padding=(0, 2, 0, 0))
    for heading in (headings := ("NAME", "DIGEST", "CREATED", "SIZE", "CACHED", "SYSTEM")):
        table.add_column(no_wrap=heading not in ("NAME", "SYSTEM"), overflow="fold")
    table.add_row(*headings, style="bold")
    for image in images:
        created = time.strftime("%Y-%m-%d %H:%M", time.localtime(image.created_unix_s))
        size, system = format_bytes(image.size_bytes), printable(image.description)
        cached = "yes" if image.is_cached else "no"
        for name in image.names or ["<none>"]:
            table.add_row(name, image.short_digest, created, size, cached, system)
    print_data(table)
