"""New sandboxes get a rebuilt base, unless the old image is the user's own."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from maxwell.node.e2b.template_store import TemplateStore
from maxwell.runtimes.vm.images.build import DPKG_SETTINGS
from maxwell.runtimes.vm.images.erofs import pack_image
from maxwell.runtimes.vm.images.guest_settings import SSH_SETTINGS
from maxwell.runtimes.vm.images.image_file import ImageConfig
from maxwell.runtimes.vm.images.store import add_image, resolve_image
from runtimes.vm.images.samples import stored_image

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("store")]
STATUS = "var/lib/dpkg/status"
PACKAGES = "Package: git\nDepends: pager (>= 1) | jq\n\nPackage: less\nProvides: pager\n\n"
RELEASED = {DPKG_SETTINGS: "", STATUS: PACKAGES}


def default_with(files):
    for name, text in files.items():
        Path("root", name).parent.mkdir(parents=True, exist_ok=True)
        Path("root", name).write_text(text)
    pack_image(Path("root"), Path("image"), {}, ImageConfig(), print)
    return add_image(Path("image"), names=["default"])


async def bases():
    templates = TemplateStore(SimpleNamespace(is_quiet=True))
    templates.boot = AsyncMock()  # These images have no programs.
    return {(await templates.find_image("base", "")).digest for _ in range(2)}


@pytest.mark.parametrize(
    "files",
    [
        RELEASED,
        RELEASED | {SSH_SETTINGS: ""},
        RELEASED | {STATUS: PACKAGES + "Package: jq\n"},
        RELEASED | {"usr/local/lib/python3.11/dist-packages/a-1.dist-info/REQUESTED": ""},
        {STATUS: PACKAGES},
    ],
    ids=["released", "current", "own-package", "own-wheel", "imported"],
)
def test_only_an_unchanged_image_is_replaced(files, monkeypatch):
    monkeypatch.setattr(
        "maxwell.runtimes.vm.images.build.build_image", lambda x, **_: stored_image(*x)
    )
    old = default_with(files)
    (digest,) = asyncio.run(bases())
    assert (digest != old.digest) == (files is RELEASED)
    assert resolve_image(old.digest).path == old.path


def test_failed_rebuild_keeps_the_image_and_is_not_repeated(caplog):
    old = default_with(RELEASED)
    assert asyncio.run(bases()) == {old.digest}
    assert caplog.text.count("it was kept: cannot download packages") == 1
