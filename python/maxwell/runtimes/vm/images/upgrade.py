"""Replaces the built-in images of earlier releases, unless the user has customized them."""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images import build
from maxwell.runtimes.vm.images.apt import SOURCES_VARIABLE, package_names, stanzas
from maxwell.runtimes.vm.images.erofs import distribution
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.guest_settings import SSH_SETTINGS
from maxwell.runtimes.vm.images.names import DEFAULT_NAME, INTERPRETER_NAME, require_name
from maxwell.runtimes.vm.images.staging import locked, translate_os_errors
from maxwell.runtimes.vm.images.store import resolve_image

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress

_log = logging.getLogger(__name__)
_PIP_PACKAGES: Final = {DEFAULT_NAME: (), INTERPRETER_NAME: build.INTERPRETER_PACKAGES}


def current_builtin(label: str, progress: Progress) -> Image:
    """Calls `resolve_image`, and rebuilds an outdated image. If that fails, returns the old one.

    The old image stays in the store, where suspended VMs find it by its digest.
    """
    name, image = require_name(label), resolve_image(label, progress)
    if name not in _PIP_PACKAGES or not is_outdated(image):
        return image
    try:
        with translate_os_errors("rebuild the image"), locked(f"{label}-upgrade"):
            if not is_outdated(image := resolve_image(name)):
                return image
            if _is_reproducible(image, name):
                progress(f"rebuilding the {label} VM image, which is from an earlier release")
                return build.build_image([name], progress=progress)
        reason = "it has your own packages or sources"
    except VmError as error:
        reason = error.message
    advice = f"lacks apt sources and ssh until you run `maxwell image build --tag {label}`"
    _log.warning("the image %s %s; it was kept: %s", label, advice, reason)
    return image


def is_outdated(image: Image) -> bool:
    """Returns whether version 0.3.0 or earlier built an image."""
    with suppress(VmError, OSError), image.path.open("rb") as file:
        is_built, is_new = map(Inodes(file).find, (build.DPKG_SETTINGS, SSH_SETTINGS))
        return bool(is_built and not is_new and not image.template)
    return False


def _is_reproducible(image: Image, name: str) -> bool:
    """Returns whether a build without options would have everything that the image has."""
    releases = {re.sub(r"\.\d+ LTS", "", x) for x in (image.description, distribution(Path("/")))}
    if len(releases) > 1 and not os.environ.get(SOURCES_VARIABLE):
        return False
    with image.path.open("rb") as file:
        inodes = Inodes(file)
        status = inodes.read_file("/var/lib/dpkg/status").decode(errors="replace")
        return {*_pip_requests(inodes)} == {*_PIP_PACKAGES[name]} and not _has_additions(status)


def _has_additions(status: str) -> bool:
    """Returns whether dpkg lists a package that the standard ones do not depend on."""
    rest, wanted = stanzas(status), {*build.GUEST_PACKAGES, "mawk", "usr-is-merged"}
    wanted |= {fields["package"] for fields in rest if fields.get("essential") == "yes"}
    installed = {fields["package"] for fields in rest}
    providers = {x: y["package"] for y in rest for x in package_names(y.get("provides", ""))}
    providers |= {"awk": "mawk"} | {name: name for name in installed}
    while needed := [fields for fields in rest if fields["package"] in wanted]:
        rest = [fields for fields in rest if fields["package"] not in wanted]
        relations = ",".join(x.get(key, "") for x in needed for key in ("depends", "pre-depends"))
        for alternatives in map(package_names, relations.split(",")):
            wanted.update([providers[name] for name in alternatives if name in providers][:1])
    return bool(rest)


def _pip_requests(inodes: Inodes) -> Iterator[str]:
    def names(path: str) -> list[str]:
        return list(inodes.entries(directory)) if (directory := inodes.find(path)) else []

    for site in (f"/usr/local/lib/{python}/dist-packages" for python in names("/usr/local/lib")):
        requested = (name for name in names(site) if inodes.find(f"{site}/{name}/REQUESTED"))
        yield from (name.partition("-")[0].lower() for name in requested)
