"""Tests storing, resolving, listing and removing images."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.staging import remove_abandoned_directories, staging_directory
from maxwell.runtimes.vm.images.store import add_image, find_image, list_images, resolve_image
from maxwell.runtimes.vm.images.usage import hold_image, pin_image
from maxwell.runtimes.vm.storage import file_digest
from support.cli.invocation import Maxwell
from support.runtimes.vm.images.samples import corrupt, debris, image_file, stored_image

pytestmark = pytest.mark.usefixtures("store")


def test_resolves_names_digests_and_prefixes() -> None:
    image = stored_image("default", "localhost:5000/team/agent:v1", "docker.io/library/python:3")
    assert image.digest == file_digest(image.path)
    assert image.names == ("default:latest", "localhost:5000/team/agent:v1", "python:3")
    for reference in ("", "default", *image.names, image.digest, image.hex_digest[:4]):
        assert resolve_image(reference) == image


@pytest.mark.parametrize("reference", ["nope", "agent:v2", "../images", "*", "sha256:", "a\0", "é"])
def test_unknown_image(reference: str) -> None:
    stored_image("agent")
    with pytest.raises(VmError) as error:
        resolve_image(reference)
    assert error.value.code == "MX2102"


def test_ambiguous_prefix_is_rejected() -> None:
    digits = [stored_image(content=bytes([n])).hex_digest[0] for n in range(17)]
    with pytest.raises(VmError, match="images have a digest that starts with"):
        resolve_image(f"sha256:{max(digits, key=digits.count)}")


def test_digest_covers_the_environment(here: Path) -> None:
    first, second = (add_image(image_file(here / "image", A=value)) for value in "12")
    assert (first.env, second.env) == ({"A": "1"}, {"A": "2"})
    assert first.digest != second.digest
    assert first.size_bytes % 4096 == 0


def test_name_moves_to_the_new_image_and_the_old_one_is_kept() -> None:
    old, new = stored_image("agent", content=b"1"), stored_image("agent", content=b"2")
    assert resolve_image("agent") == new
    assert resolve_image(old.digest).names == ()


def test_names_survive_a_copy_that_stores_links_as_files(maxwell: Maxwell, store: Path) -> None:
    """Git with `core.symlinks=false` and some unzip tools write a link's target into a file."""
    image = stored_image("agent")
    (link,) = (store / "names").iterdir()
    target = os.readlink(link)
    link.unlink()
    link.write_text(target)
    assert resolve_image("agent") == image
    assert maxwell("image", "rm", "--untagged").code == 0
    assert list_images() == [image]


def test_corrupt_image_is_reported_and_can_be_replaced(maxwell: Maxwell) -> None:
    image = stored_image("agent")
    resolve_image("agent")
    corrupt(image.path)
    with pytest.raises(VmError, match="agent:latest is corrupt") as error:
        resolve_image("agent")
    assert error.value.code == "MX2103"
    assert maxwell("image", "ls").code == 0
    assert "MX2103" in maxwell("image", "ls", "--verify").err
    stored_image()
    assert resolve_image("agent").digest == image.digest


def test_truncated_image_can_be_listed_and_removed(maxwell: Maxwell) -> None:
    image = stored_image("agent")
    image.path.chmod(0o644)
    os.truncate(image.path, 3)
    assert "agent:latest" in maxwell("image", "ls").out
    assert maxwell("image", "rm", "agent").code == 0
    assert list_images() == []


def test_file_from_a_peer_must_match_its_digest(here: Path, store: Path) -> None:
    path = image_file(here / "received")
    digest = file_digest(path)
    corrupt(path)
    with pytest.raises(VmError) as error:
        add_image(path, digest=digest)
    assert error.value.code == "MX2103"
    assert list_images() == debris(store) == []
    assert add_image(image_file(path), digest=digest).digest == digest


def test_image_file_can_be_imported_without_tools(maxwell: Maxwell, here: Path) -> None:
    path = image_file(here / "agent.erofs", A="1")
    record = json.loads(maxwell("image", "import", "agent.erofs", "--json").out)
    assert (record["names"], record["env"]) == (["agent:latest"], {"A": "1"})
    assert record["digest"] == file_digest(path)


def test_only_an_explicit_name_replaces_the_default_image(maxwell: Maxwell, here: Path) -> None:
    image_file(here / "default.erofs")
    assert maxwell("image", "import", "default.erofs").code == 0
    assert find_image("default") is None
    assert maxwell("image", "import", "default.erofs", "--tag", "default").code == 0
    assert find_image("default") is not None


def test_ls(maxwell: Maxwell, store: Path) -> None:
    assert "no images yet" in maxwell("image", "ls").err
    assert not store.exists()
    named, unnamed = stored_image("a", "b:v1"), stored_image(content=b"other")
    rows = sorted(line.split()[:2] for line in maxwell("image", "ls").out.splitlines()[1:])
    assert rows == [
        ["<none>", unnamed.short_digest],
        ["a:latest", named.short_digest],
        ["b:v1", named.short_digest],
    ]
    listed = json.loads(maxwell("image", "ls", "--json").out)
    assert listed["schema"] == "maxwell.images/1"
    assert {image["digest"] for image in listed["images"]} == {named.digest, unnamed.digest}


def test_rm_deletes_the_image_and_its_templates_with_the_last_name(
    maxwell: Maxwell, store: Path
) -> None:
    image = stored_image("a", "b")
    own, other = (store / "templates" / f"{x}-1" for x in (image.hex_digest, "0" * 64))
    own.mkdir(parents=True)
    other.mkdir()
    assert maxwell("image", "rm", "a").out == "untagged a:latest\n"
    assert own.exists()
    assert maxwell("image", "rm", "b").out == f"untagged b:latest\ndeleted {image.digest}\n"
    assert list(store.glob("templates/*")) == [other]
    assert list(store.glob("images/*")) == list(store.glob("names/*")) == []


def test_rm_continues_after_an_error(maxwell: Maxwell) -> None:
    image = stored_image("default", "b")
    assert "MX2102" in maxwell("image", "rm", "").err
    result = maxwell("image", "rm", "--json", "nope", image.short_digest)
    assert (result.code, "MX2102" in result.err) == (125, True)
    assert json.loads(result.out)["removed"][0]["untagged"] == ["b:latest", "default:latest"]


def test_rm_keeps_the_image_of_a_running_vm(maxwell: Maxwell) -> None:
    image = stored_image("agent")
    with os.fdopen(hold_image(image.path), "rb") as held:
        stored_image("agent")  # Storing it again must not replace the locked file.
        result = maxwell("image", "rm", "agent")
        assert "used by a running VM [MX2109]" in result.err
        assert resolve_image("agent") == image
        assert "a running VM continues" in maxwell("image", "rm", "--force", "agent").err
        assert held.read(4) == b"root"


def test_rm_keeps_the_image_of_a_suspended_vm(maxwell: Maxwell, here: Path) -> None:
    image, checkpoint = stored_image("agent"), here / "checkpoint"
    checkpoint.mkdir()
    pin_image(image.path, checkpoint)
    assert f"the suspended VM in {checkpoint} [MX2109]" in maxwell("image", "rm", "agent").err
    assert "cannot resume" in maxwell("image", "rm", "-f", "agent").err
    stored_image("agent")
    assert maxwell("image", "rm", "agent").code == 125
    checkpoint.rmdir()
    assert maxwell("image", "rm", "agent").code == 0
    assert list(image.path.parent.iterdir()) == []


def test_rm_untagged_keeps_named_and_used_images(maxwell: Maxwell, here: Path) -> None:
    named, used = stored_image("a"), stored_image(content=b"used")
    unused = stored_image(content=b"unused")
    pin_image(used.path, here)
    assert maxwell("image", "rm", "--untagged").out == f"deleted {unused.digest}\n"
    assert {image.digest for image in list_images()} == {named.digest, used.digest}


def test_only_abandoned_staging_directories_are_removed(store: Path) -> None:
    with staging_directory() as active:
        (active / "read-only/file").mkdir(parents=True)
        shutil.copytree(active, store / "staging/abandoned")
        for path in store.glob("staging/*/read-only"):
            path.chmod(0)
        remove_abandoned_directories()
        assert debris(store) == [active]
    assert debris(store) == []


def test_unusable_directory_is_reported(maxwell: Maxwell, here: Path, store: Path) -> None:
    store.touch()
    result = maxwell("image", "import", str(image_file(here / "image")))
    assert "MX2104" in result.err
    assert "MAXWELL_VM_DIR" in result.err


def test_name_without_a_tag_suggests_the_tagged_image() -> None:
    stored_image("agent:v1")
    with pytest.raises(VmError) as error:
        resolve_image("agent")
    assert "did you mean agent:v1?" in error.value.hint
