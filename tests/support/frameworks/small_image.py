"""A container image with a few of the host's programs, in a registry on loopback."""

import gzip
import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

PROGRAMS = "bash cat chmod chown cp find gzip id install ls mkdir rm sh sleep tar"
OCI = "application/vnd.oci.image."


class Handler(SimpleHTTPRequestHandler):
    def guess_type(self, path):
        return f"{OCI}manifest.v1+json"


def layer(workdir):
    files = {f"bin/{name}": shutil.which(name) for name in PROGRAMS.split()}
    libraries = subprocess.check_output(["ldd", *files.values()], text=True)
    files |= {path: path for path in re.findall(r"(/\S+) \(0x", libraries)}
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", dereference=True) as archive:
        archive.add("/usr", workdir, recursive=False)
        for name, path in files.items():
            archive.add(path, name)
        for name, text in {"passwd": b"root:x:0:0::/:/bin/sh\n", "group": b"root:x:0:\n"}.items():
            entry = tarfile.TarInfo(f"etc/{name}")
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text))
    return data.getvalue()


def digest_of(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


@contextmanager
def serving_image(directory, workdir):
    """Yields the image's reference."""
    repository = directory / "v2/small"
    for name in ("blobs", "manifests"):
        (repository / name).mkdir(parents=True)

    def blob(kind, data):
        (repository / "blobs" / digest_of(data)).write_bytes(data)
        return {"mediaType": OCI + kind, "digest": digest_of(data), "size": len(data)}

    files = layer(workdir)
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "WorkingDir": workdir},
        "rootfs": {"type": "layers", "diff_ids": [digest_of(files)]},
    }
    manifest = {
        "schemaVersion": 2,
        "config": blob("config.v1+json", json.dumps(config).encode()),
        "layers": [blob("layer.v1.tar+gzip", gzip.compress(files, 1))],
    }
    (repository / "manifests/latest").write_text(json.dumps(manifest))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_port}/small"
        finally:
            server.shutdown()
