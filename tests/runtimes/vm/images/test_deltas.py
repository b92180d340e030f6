"""Templates are stored as deltas, which behave like whole images."""

import asyncio
import hashlib
import os
import shutil
import tarfile

import pytest

from maxwell.cluster.jobs.vms.images import image_blocks
from maxwell.errors import VmError
from maxwell.node.e2b.build_plan import Settings, Step
from maxwell.node.e2b.builder import run_on_host
from maxwell.runtimes.vm.images.delta import file_system_of, open_image
from maxwell.runtimes.vm.images.erofs import pack_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.image_file import ImageConfig, Metadata, TemplateInfo
from maxwell.runtimes.vm.images.importer import import_image
from maxwell.runtimes.vm.images.layer_cache import read_layer
from maxwell.runtimes.vm.images.removal import remove_image, remove_untagged
from maxwell.runtimes.vm.images.staging import no_progress
from maxwell.runtimes.vm.images.store import add_image, list_images, make_whole, resolve_image
from maxwell.runtimes.vm.images.template_images import TemplateImages
from support.runtimes.vm.images.layers import DIRECTORY, write_layer
from support.runtimes.vm.images.samples import corrupt, extract

pytestmark = pytest.mark.slow
DATA = bytes(range(256)) * 12_000


@pytest.fixture
def base(store, monkeypatch):
    monkeypatch.setenv("MAXWELL_VM_MONITOR", "emulation")
    root = store.with_name("root")
    (root / "opt/old").mkdir(parents=True)
    (root / "opt/data").write_bytes(DATA)
    (root / "link").symlink_to("opt")
    pack_image(root, store.with_name("image"), {}, ImageConfig(), no_progress)
    return add_image(store.with_name("image"), names=["base"])


def derive(base, name, *entries, layers=(), sandbox_id=""):
    if entries:
        layers = [read_layer(write_layer(base.path.parents[2] / "layer", *entries))]
    metadata = Metadata(env={"NAME": name}, template=TemplateInfo(name=name, sandbox_id=sandbox_id))
    image, hold = TemplateImages("", 0).add(base, layers, metadata, [name])
    hold.close()
    return image


@pytest.mark.tier("ci")
def test_series_of_deltas_is_a_valid_file_system(base, tmp_path):
    many = [(f"./opt/new/{number:040}", {}) for number in range(200)]
    first = derive(base, "one", ("./opt", DIRECTORY), ("./opt/new", DIRECTORY), *many)
    settings = derive(derive(first, "two"), "three")
    last = derive(
        settings,
        "four",
        ("./link", {"size": 5_000}),
        ("./opt", DIRECTORY),
        ("./opt/.wh.old", {}),
        ("./opt/soft", {"type": tarfile.SYMTYPE, "linkname": "data"}),
        ("./twin", {"type": tarfile.LNKTYPE, "linkname": "./link"}),
    )
    assert (settings.base, last.base) == (first.digest, base.digest)
    assert sum(image.size_bytes for image in list_images() if image.template) < 256 << 10
    make_whole(last.path)
    files = extract(resolve_image("four").path, tmp_path / "files")
    assert sorted(os.listdir(files / "opt")) == ["data", "new", "soft"]
    assert len(os.listdir(files / "opt/new")) == len(many)
    assert ((files / "opt/soft").read_bytes(), (files / "twin").read_text()) == (DATA, "x" * 5_000)


def drive_of(image):
    """Returns all that root in a guest can read."""
    with open_image(file_system_of(image.path)) as content:
        return content.read()


@pytest.mark.parametrize(
    ("is_whole", "removal"),
    [
        (False, [("./.wh.opt", {})]),
        (False, [("./opt", DIRECTORY), ("./opt/key", {})]),
        (True, [("./opt", DIRECTORY), ("./opt/.wh.key", {})]),
    ],
    ids=["directory", "replaced", "whole"],
)
def test_file_that_a_later_template_removes_is_not_on_the_drive(base, is_whole, removal):
    first = derive(base, "one", ("./opt", DIRECTORY), ("./opt/key", {"size": 99}))
    if is_whole:
        make_whole(first.path)
    assert b"x" * 99 in drive_of(first)
    assert b"x" * 99 not in drive_of(derive(derive(first, "two"), "three", *removal))


def test_file_that_a_later_step_removes_is_not_on_the_drive(base, tmp_path):
    added = write_layer(tmp_path / "added", ("./key", {"size": 99}))
    deleted = write_layer(tmp_path / "deleted", ("./.wh.key", {}))
    image = derive(base, "one", layers=[read_layer(added), read_layer(deleted)])
    assert image.base == base.digest
    assert b"x" * 99 not in drive_of(image)


def test_replaced_variable_is_not_on_the_drive(base):
    make_whole((first := derive(base, "secret")).path)
    image = derive(first, "two")
    assert image.base == first.digest
    assert b"secret" not in drive_of(image)


def test_copy_of_a_snapshot_needs_no_base(base, tmp_path, monkeypatch):
    image = derive(base, "one", ("./new", {}), sandbox_id="box")
    copy = shutil.copy(image.path, tmp_path)
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "other"))
    assert import_image(copy).digest == image.digest


def test_listing_verifies_a_delta_with_its_base(base, maxwell):
    derive(base, "one", ("./new", {}))
    assert maxwell("image", "ls", "--verify").code == 0
    base.path.unlink()
    assert "MX2103" in maxwell("image", "ls", "--verify").err


def test_image_is_rewritten_if_it_lacks_a_mount_point(base):
    assert derive(base, "bare", ("./.wh.run", {})).base == ""


def test_peer_receives_the_whole_image(base):
    async def download():
        return b"".join([block async for block in image_blocks(image)])

    image = derive(derive(base, "one", ("./new", {})), "two")
    data = asyncio.run(download())
    assert (len(data), hashlib.sha256(data).hexdigest()) == (image.whole_bytes, image.hex_digest)


def test_copy_is_imported_together_with_its_base(base, tmp_path, monkeypatch):
    image = derive(base, "one", ("./new", {}))
    copy = shutil.copy(image.path, tmp_path)
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "other"))
    with pytest.raises(VmError, match=base.path.name):
        import_image(copy)
    shutil.copy(base.path, tmp_path)
    imported = import_image(copy)
    assert (imported.digest, imported.base) == (image.digest, "")


def test_base_is_kept_while_it_is_needed(base):
    derive(derive(base, "one", ("./new", {})), "two")
    assert not any(remove_image(name, force=True).deleted for name in ("base", "one"))
    with pytest.raises(VmError, match="is the base of"):
        remove_image(base.digest)
    assert remove_untagged() == []
    assert remove_image(resolve_image("two").digest).deleted
    assert (len(remove_untagged()), list_images()) == (2, [])


def test_damage_to_the_base_is_detected(base):
    derive(base, "one")
    corrupt(base.path)
    with pytest.raises(VmError, match="corrupt"):
        resolve_image("one")


def test_users_and_directories_need_a_vm_only_if_the_files_do_not_decide(base, tmp_path):
    def layers_of(*lines):
        settings = Settings({})
        actions = [settings.apply(Step(kind, [text])) for kind, text in map(str.split, lines)]
        return run_on_host(base.path, [], actions, tmp_path)

    assert layers_of("USER root", "WORKDIR /", "USER user", "WORKDIR /home/user", "USER 7") == []
    for line in ("USER ann", "USER root:", "WORKDIR /opt/data", "WORKDIR /link/a"):
        assert layers_of(line) is None
    image = derive(base, "one", layers=layers_of("WORKDIR /opt/a", "USER 7", "WORKDIR b"))
    with open_image(image.path) as file:
        assert [Inodes(file).find(x).uid for x in ("/opt", "/opt/a", "/opt/a/b")] == [0, 1_000, 7]
