"""Imports share their downloads, and outlast rate limits and faults, with the real skopeo."""

import json
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.runtimes.vm.images.importer import import_image, staged_pull
from maxwell.runtimes.vm.images.pulls import obtain_image
from maxwell.runtimes.vm.images.staging import no_progress
from support.runtimes.vm.images.fake_registry import BLOB, LAYER, digest_of, registry
from support.runtimes.vm.images.samples import corrupt, debris

__all__ = ["registry"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("store")]


def test_shared_layer_and_each_manifest_are_requested_once(registry):
    with ThreadPoolExecutor() as pool:
        images = list(pool.map(import_image, map(registry.publish, "ab")))
    with staged_pull(registry.publish("c"), no_progress) as (_, digest):
        assert digest == digest_of(registry.files["c"])
    assert [image.env["TAG"] for image in images] == ["a", "b"]
    assert images[0].config.unapplied == ("HEALTHCHECK",)
    assert {registry.requests[name] for name in registry.files} == {1}


def test_corrupt_cached_layer_is_downloaded_again(registry, store):
    image = import_image(registry.publish("a"))
    corrupt(store / "layers/downloads" / digest_of(BLOB).removeprefix("sha256:"))
    assert import_image(registry.publish("a")).digest == image.digest


def test_rate_limit_that_outlasts_skopeos_attempts_is_waited_out(registry):
    registry.refusals["a"] = ["1", "1", "0", "0", "0"]
    assert import_image(registry.publish("a")).env == {"TAG": "a"}


@pytest.mark.parametrize(
    ("name", "headers", "delay_s"),
    [
        ("a", ["7200"], 7_200),
        ("a", ["Fri, 01 Jan 2999 00:00:00 GMT"], 21_600),
        (digest_of(BLOB), ["0"] * 5, 15),
    ],
    ids=["seconds", "date", "backoff"],
)
def test_wait_is_reported_and_can_be_cancelled(registry, store, name, headers, delay_s):
    def progress(text):
        if text.startswith(f"waiting {delay_s} s"):
            raise KeyboardInterrupt

    registry.refusals[name] = list(headers)
    with pytest.raises(KeyboardInterrupt):
        import_image(registry.publish("a"), progress=progress)
    assert debris(store) == []


def test_stalled_registry_blocks_no_other_and_its_pulls_can_be_cancelled(registry, store):
    cancelled = threading.Event()

    def cancel(_):
        raise EOFError

    with ThreadPoolExecutor() as pool, socket.create_server(("127.0.0.1", 0)) as silent:
        host = f"127.0.0.1:{silent.getsockname()[1]}"
        stalled = pool.submit(obtain_image, f"{host}/a", lambda x: cancelled.is_set() and cancel(x))
        with silent.accept()[0]:
            steps = []
            obtain_image(registry.publish("a"), steps.append)[1].close()
            assert not any(step.startswith("waiting") for step in steps)
            with pytest.raises(EOFError):
                obtain_image(f"{host}/b", cancel)
            cancelled.set()
            assert isinstance(stalled.exception(), EOFError)
    assert debris(store) == []


def test_image_with_zstd_layers_is_selected_from_an_index(registry):
    reference, oci = registry.publish("a"), "application/vnd.oci.image."
    manifest = json.loads(registry.files["a"]) | {"mediaType": f"{oci}manifest.v1+json"}
    manifest["config"]["mediaType"] = f"{oci}config.v1+json"
    layer = registry.add_blob("", subprocess.check_output(["zstd"], input=LAYER))
    manifest["layers"] = [layer | {"mediaType": f"{oci}layer.v1.tar+zstd"}]
    entry = registry.add_blob("", json.dumps(manifest).encode())
    entry["mediaType"] = manifest["mediaType"]
    entry["platform"] = {"os": "linux", "architecture": "amd64"}
    index = {"schemaVersion": 2, "mediaType": f"{oci}index.v1+json", "manifests": [entry]}
    registry.files["a"] = json.dumps(index).encode()
    with staged_pull(reference, no_progress) as (_, digest):
        assert import_image(f"{reference}@{digest}").env == {"TAG": "a"}
    assert registry.requests[layer["digest"]] == 1
