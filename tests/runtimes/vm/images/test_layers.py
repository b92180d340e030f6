"""Layers from guests are validated, cached within a limit, and applied to images."""

import random
import tarfile

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.delta import open_image
from maxwell.runtimes.vm.images.erofs import pack_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.image_file import (
    ImageConfig,
    Metadata,
    TemplateInfo,
    append_metadata,
)
from maxwell.runtimes.vm.images.layer_cache import LayerCache, read_layer
from maxwell.runtimes.vm.images.staging import no_progress
from maxwell.runtimes.vm.images.store import add_image, find_for_tenant, list_images
from maxwell.runtimes.vm.images.template_images import TemplateImages, remove_tenant_images
from support.runtimes.vm.images.layers import DIRECTORY, write_layer

GRANT = "0123456789abcdef"


@pytest.mark.parametrize(
    "entries",
    [
        [("/etc/x", {})],
        [("./..", DIRECTORY)],
        [("./a/b", {})],
        [("./a", {"type": tarfile.SYMTYPE, "linkname": "/tmp"}), ("./a/b", {})],
        [("./a", DIRECTORY), ("./a", {"type": tarfile.SYMTYPE, "linkname": "/tmp"})],
        [("./a", {"type": tarfile.LNKTYPE, "linkname": "/etc/passwd"})],
        [("./.wh...", {})],
        [("./a", {"type": tarfile.GNUTYPE_SPARSE})],
        [("./a", {"type": tarfile.XHDTYPE})],
        [("./a", {"type": tarfile.CHRTYPE})],
    ],
)
def test_layer_that_the_agent_would_not_write_is_rejected(tmp_path, entries):
    with pytest.raises(VmError, match="cannot save"):
        read_layer(write_layer(tmp_path / "layer", *entries))


def test_damaged_layer_is_rejected_or_has_the_same_entries(tmp_path):
    path = write_layer(tmp_path / "layer", ("./a", DIRECTORY), ("./a/b", {"size": 600}))
    data, size, generator = path.read_bytes(), read_layer(path).disk_bytes, random.Random(1)
    rejected = 0
    for _ in range(500):
        index = generator.randrange(len(data))
        rest = generator.choice([b"", generator.randbytes(1) + data[index + 1 :]])
        path.write_bytes(data[:index] + rest)
        try:
            assert (read_layer(path).disk_bytes, path.stat().st_size) == (size, len(data))
        except VmError:
            rejected += 1
    assert rejected > 250


@pytest.mark.usefixtures("store")
def test_cache_is_bounded_and_private(tmp_path):
    cache = LayerCache(GRANT, 4_000)
    cache.create()
    for key in "abc":
        cache.add(key, read_layer(write_layer(tmp_path / key, (f"./{key}", {}))))
    assert cache.size_bytes() == 2 * 1_536
    assert LayerCache("").find("c", tmp_path / "link") is None


@pytest.mark.slow
@pytest.mark.usefixtures("store")
def test_tenants_image_is_layered_limited_and_removed(tmp_path):
    (root := tmp_path / "root").mkdir()
    for name in ("kept", "gone"):
        (root / name).write_bytes(bytes(range(256)) * 5_000)
    pack_image(root, tmp_path / "image", {}, ImageConfig(), no_progress)
    base = add_image(tmp_path / "image", names=["base"])
    entries = ("./.wh.gone", {}), ("./new", {"uid": 5, "mode": 0o4000})
    layers = [read_layer(write_layer(tmp_path / "layer", *entries))]
    images = TemplateImages(GRANT, 3 << 20)
    metadata = Metadata(template=TemplateInfo(name="a", grant_id=GRANT))
    image, hold = images.add(base, layers, metadata, ["a"])
    with hold, open_image(image.path) as file:
        inodes = Inodes(file)
        assert inodes.read_file("/kept") == (root / "kept").read_bytes()
        assert inodes.find("/gone") is None
        assert (inodes.find("/new").uid, inodes.find("/new").mode) == (5, 0o104000)
    assert (find_for_tenant("a", GRANT), find_for_tenant("a", "other")) == (image, None)
    with pytest.raises(VmError, match="this grant has left"):
        images.add(base, layers, metadata, ["b"])
    remove_tenant_images([GRANT])
    assert list_images() == [base]


@pytest.mark.usefixtures("store")
def test_tenant_cannot_guess_the_operators_snapshot_by_a_short_digest(tmp_path):
    kinds = {"plain": Metadata(), "snapshot": Metadata(template=TemplateInfo(name="a"))}
    for name, metadata in kinds.items():
        (tmp_path / name).touch()
        append_metadata(tmp_path / name, metadata)
    plain, snapshot = add_image(tmp_path / "plain"), add_image(tmp_path / "snapshot")
    assert find_for_tenant(plain.hex_digest[:4], GRANT) == plain
    assert find_for_tenant(snapshot.hex_digest[:11], GRANT) is None
    assert find_for_tenant(snapshot.short_digest, GRANT) == snapshot
