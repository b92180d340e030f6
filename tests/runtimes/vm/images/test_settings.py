"""Tests that imported images keep their owners, modes and settings."""

from __future__ import annotations

import random
import re
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.errors import ConfigError, VmError
from maxwell.runtimes.vm.images import process
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.importer import import_image
from maxwell.runtimes.vm.images.layer_attributes import LayerAttributes
from maxwell.runtimes.vm.images.process import process_variables, resolve_process
from maxwell.runtimes.vm.images.store import resolve_image
from maxwell.runtimes.vm.images.users import Account, resolve_user
from support.cli.invocation import Maxwell
from support.runtimes.vm.images.accounts import ACCOUNT_FILES, GROUP, PASSWD
from support.runtimes.vm.images.real_registry import run_in_sandbox
from support.runtimes.vm.images.samples import docker_archive, stored_image, tar

pytestmark = pytest.mark.usefixtures("store")

APP = Account(1000, 100, (100, 29), "/home/app")


@pytest.mark.parametrize(
    ("text", "account"),
    [
        ("", Account(0, 0, (0,), "/root")),
        ("app", APP),
        ("1000", APP),
        ("app:video", Account(1000, 44, (44,), "/home/app")),
        ("9", Account(9, 0, (0,), "/")),
        ("9:7", Account(9, 7, (7,), "/")),
    ],
)
def test_users_resolve_as_in_docker(text: str, account: Account) -> None:
    assert resolve_user(text, PASSWD, GROUP) == account
    windows = (b"\xef\xbb\xbf" + data.replace(b"\n", b"\r\n") for data in (PASSWD, GROUP))
    assert resolve_user(text, *windows) == account


@pytest.mark.parametrize("text", ["bad", "app:none", "-1", "4294967295", "²"])
def test_unknown_user_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="the image has no"):
        resolve_user(text, PASSWD, GROUP)


def test_fuzzed_account_files() -> None:
    rng = random.Random(1)
    words = [b":", b":", b"\n", b"app", b"1", b"9" * 12, b",", b"\0", b"\xff", b"app:x:1:"]
    for _ in range(2_000):
        files = [b"".join(rng.choices(words, k=20)) for _ in range(2)]
        with suppress(ConfigError):
            account = resolve_user(rng.choice(["app", "1", "1:app"]), *files)
            assert max(account.uid, *account.groups) < 2**31
            assert "\0" not in account.home


def test_only_explicit_variables_replace_those_of_the_image() -> None:
    image = replace(stored_image(), env={"LANG": "de", "A": "image"})
    found = process_variables(image, APP, {"LANG": "C", "TERM": "vt100", "A": "job"}, ["A"])
    assert [found[x] for x in ("LANG", "TERM", "A", "HOME")] == ["de", "vt100", "job", "/home/app"]


def test_released_image_needs_a_command() -> None:
    image = stored_image("old")
    assert resolve_process(image, ["id"], "") == (("id",), Account(), "", ())
    with pytest.raises(ConfigError, match="has no ENTRYPOINT or CMD") as error:
        resolve_process(image, [], "")
    assert "import the image again" in str(error.value.hint)


def test_layers_without_padding_are_accepted(here: Path) -> None:
    data = tar([("a", 0o644, b"x", {"pax_headers": {"SCHILY.xattr.user.a": "1"}})])
    attributes = LayerAttributes()
    for layer in (data.rstrip(b"\0"), b"", tar([])):
        (here / "layer").write_bytes(layer)
        attributes.add_layer(here / "layer")
    assert attributes.describe_losses() == ["the extended attributes of /a"]


@pytest.mark.slow
def test_unprivileged_import_keeps_owners_and_modes(here: Path) -> None:
    lower = [
        *ACCOUNT_FILES,
        ("etc/shadow", 0o000, b"secret", {"uid": 0, "gid": 42}),
        ("home", 0o500, None, {"uid": 100_000}),
        ("home/tool", 0o4755, b"x", {"uid": 5}),
        ("hard", 0o4755, "home/tool", {"type": tarfile.LNKTYPE}),
        ("gone", 0o700, None),
        ("opaque/inner", 0o700, None),
        *((f"many/{number:0100}", 0o600, b"", {"uid": number}) for number in range(100)),
    ]
    upper = [
        ("home/tool", 0o640, b"y", {"uid": 6}),
        ("./lib/through-link", 0o600, b"", {"uid": 7}),
        (".wh.gone", 0, b""),
        ("gone/new", 0o644, b""),
        ("opaque/kept", 0o600, b"", {"uid": 8}),
        ("opaque/.wh..wh..opq", 0, b""),
        ("opaque/inner/new", 0o644, b""),
    ]
    docker_archive(here / "app.tar", [lower, upper])
    output = run_in_sandbox([], '"$0" -m maxwell image import --quiet app.tar')
    image = import_image("app.tar")
    assert output == f"{image.digest}\n"
    subprocess.run(["fsck.erofs", image.path], check=True)
    expected = {
        "/etc/shadow": (0, 42, 0),
        "/home": (100_000, 0, 0o500),
        "/home/tool": (6, 0, 0o640),
        "/hard": (5, 0, 0o755),  # dump.erofs omits the setuid bit.
        "/lib": (1234, 0, 0o777),
        "/usr/lib/through-link": (7, 0, 0o600),
        "/gone": (0, 0, 0o755),
        "/opaque/kept": (8, 0, 0o600),
        "/opaque/inner": (0, 0, 0o755),
        f"/many/{99:0100}": (99, 0, 0o600),
    }
    for path, attributes in expected.items():
        text = subprocess.check_output(["dump.erofs", f"--path={path}", image.path], text=True)
        ((uid, gid, mode),) = re.findall(r"Uid: (\d+) +Gid: (\d+) +Access: (\d+)", text)
        assert (int(uid), int(gid), int(mode, 8) & 0o777) == attributes, path
    with image.path.open("rb") as file:
        assert Inodes(file).find("/hard").mode == 0o104755


@pytest.mark.slow
def test_settings_are_applied_or_reported(maxwell: Maxwell, here: Path) -> None:
    capability = {"pax_headers": {"SCHILY.xattr.security.capability": "\0\0\0\2" + "\0" * 16}}
    devices = [(name, 0o600, "", {"type": tarfile.CHRTYPE}) for name in ("dev/null", "device")]
    docker_archive(
        here / "app.tar",
        [[*ACCOUNT_FILES, ("ping", 0o755, b"", capability), *devices]],
        User="app",
        WorkingDir="/srv/",
        Entrypoint=["entry"],
        Cmd=["a b"],
        ExposedPorts={"80/tcp": {}},
        Volumes={"/data": {}},
        StopSignal="SIGQUIT",
        Healthcheck={"Test": ["CMD", "true"]},
    )
    warning = (
        "image settings that are not applied: EXPOSE 80/tcp; VOLUME /data (discarded on exit); "
        "STOPSIGNAL SIGQUIT (SIGTERM is sent); HEALTHCHECK; the device number of /device; "
        "the file capabilities of /ping"
    )
    assert warning in " ".join(maxwell("image", "import", "app.tar").err.split())
    image = resolve_image("app")
    assert resolve_process(image, [], "") == (("entry", "a b"), APP, "/srv", (warning,))
    assert resolve_process(image, [], "root").account.uid == 0
    given = resolve_process(image, ["id"], "")
    assert given[:3] == (("id",), Account(), "")
    assert given.warnings[0].endswith("ENTRYPOINT entry, USER app (see --user), WORKDIR /srv/")
    assert given.warnings[1:] == (warning,)
    for shared, is_lost in (("/srv", False), ("/sr", True), ("/srv/out", True)):
        warnings = resolve_process(image, [], "", [shared]).warnings
        assert ("runs in /srv, which is not copied back" in warnings[-1]) == is_lost

    released = replace(image, config=None, env=process.BUILT_IMAGE_ENV, names=("default:latest",))
    assert resolve_process(released, ["id"], "app") == (("id",), APP, "", ())


@pytest.mark.slow
def test_fuzzed_file_system(here: Path) -> None:
    data = import_image(str(docker_archive(here / "a.tar", [ACCOUNT_FILES]))).path.read_bytes()
    rng = random.Random(1)
    with (here / "damaged").open("w+b", buffering=0) as file:
        for _ in range(2_000):
            damaged = bytearray(data)
            for _ in range(20):
                damaged[rng.randrange(1_024, 4_096)] = rng.choice([0, 255, rng.randrange(256)])
            file.seek(0)
            file.write(damaged)
            with suppress(VmError):
                Inodes(file).read_file("/etc/passwd")
