"""Parsing of the process keys for VMs."""

from pathlib import Path

import msgspec
import pytest

from maxwell.config import parse_fleet
from maxwell.config.schema import ENTRY_POINT
from maxwell.config.table_reader import Source
from maxwell.engine.subsystems.receipts import fleet_hash
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission


def fleet(**keys):
    target = {} if "module" in keys else {"command": ["true"]}
    data = {"process": [{"name": "job", **target, **keys}]}
    return parse_fleet(data, Path("/"), source=Source("fleet.toml"))


@pytest.mark.parametrize("keys", [{"vm": True}, {"image": "alpine:3"}, {"emulate": True}])
def test_each_key_selects_a_confined_vm(keys):
    (process,) = fleet(**keys, allow_hosts=["example.org"]).processes
    assert (process.vm, process.confine, process.memory_max_bytes) == (True, True, 512 << 20)
    assert (process.image, process.emulate) == (keys.get("image", ""), "emulate" in keys)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"module": "samples:hello.wasm", "vm": True}, "vm: applies only to commands"),
        ({"vm": False, "image": "alpine"}, "image: cannot be used with vm = false"),
        ({"vm": False, "emulate": True}, "emulate: cannot be used with vm = false"),
        ({"vm": True, "confine": False}, "confine: cannot be false"),
        ({"vm": True, "tty": True}, "tty: cannot be used with vm"),
        ({"vm": "yes"}, "vm: "),
        ({"vm": True, "memory_max": "2000 GiB"}, "memory_max: "),
        ({"image": ""}, "image: invalid image name"),
        ({"image": "../root.erofs"}, "image: invalid image name"),
        ({"image": "a\nb"}, "image: invalid image name"),
        ({"disk_max": "1GiB"}, "disk_max: requires vm"),
        ({"user": "app"}, "user: requires vm"),
        ({"confine": True, "exclude": ["a"]}, "exclude: requires vm = true or .*--carry"),
        ({"vm": True, "disk_max": "1MiB"}, "disk_max: "),
        ({"vm": True, "user": ""}, "user: invalid user"),
        ({"vm": True, "user": "a:b:c"}, "user: invalid user"),
        ({"vm": True, "user": 2**32 - 1}, "user: invalid user"),
        ({"vm": True, "exclude": ["./data"]}, "exclude: invalid pattern"),
        ({"vm": True, "exclude": ["[a"]}, "exclude: invalid pattern"),
        ({"vm": True, "exclude": ["a" * 100] * 200}, "exclude: over the limit"),
        ({"vm": True, "command": []}, "command: must not be empty"),
        ({"is_tenant": True}, "is_tenant"),
    ],
)
def test_invalid_keys_are_rejected_by_name(keys, message):
    with pytest.raises(ConfigError, match=message):
        fleet(**keys)


def test_image_needs_no_command():
    keys = {"name": "job", "image": "nginx"}
    submitted = msgspec.convert({"process": dict(keys)}, Submission).process
    assert submitted["command"] == []
    for table in (keys, submitted):
        (process,) = parse_fleet({"process": [table]}, Path("/")).processes
        assert (process.command, process.folder) == (ENTRY_POINT, Path("/"))


def test_fleet_hash_covers_only_keys_that_are_set():
    assert fleet_hash(fleet()) == fleet_hash(fleet(vm=False))
    variants = [{"vm": True}, {"image": "a"}, {"image": "b"}, {"emulate": True}]
    assert len({fleet_hash(fleet(**keys)) for keys in variants}) == len(variants)
