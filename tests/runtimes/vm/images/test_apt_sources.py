"""An image gets the sources that supplied its packages, and their keys, but no credentials."""

import functools
import random
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from maxwell.runtimes.vm.images.apt import Apt, package_names, stanzas
from maxwell.runtimes.vm.images.apt_sources import source_files

KEY = "-----BEGIN PGP PUBLIC KEY BLOCK-----\n\nabc\n-----END PGP PUBLIC KEY BLOCK-----\n"
FOLDED_KEY = "".join(f" {line or '.'}\n" for line in KEY.splitlines())
SOURCES = {
    "lines.list": "# secret\n\ndeb [trusted=yes] {url}/unused ./\n"
    "deb [ trusted=yes signed-by={here}/key.asc ] {url}/used ./ # secret\n",
    "stanzas.sources": "# secret\n\nTypes: deb\nURIs: {url}/unused\nSuites: ./\nTrusted: yes\n\n\n"
    "Types: deb\n# secret\nURIs: {url}/used\nSuites: ./\nTrusted: yes\nSigned-By:\n" + FOLDED_KEY,
    "cloud.list": "deb [trusted=yes signed-by={here}/key.asc] mirror+file:{here}/mirrors ./\n",
}


@pytest.mark.slow
@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("name", SOURCES)
def test_sources(here, name):
    for archive in ("used", "unused"):
        (here / archive).mkdir()
        index = f"Package: {archive}\nVersion: 1\nArchitecture: amd64\nFilename: a.deb\nSize: 1\n"
        (here / archive / "Packages").write_text(index)
    (here / "key.asc").write_text(KEY)
    handler = functools.partial(SimpleHTTPRequestHandler, directory=here)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        host = f"127.0.0.1:{server.server_port}"
        url = f"http://secret:secret@{host}"
        (here / "mirrors").write_text(f"# secret\n{url}/used\tpriority:1\n")
        (here / name).write_text(SOURCES[name].format(url=url, here=here))
        apt = Apt(here / "apt", here / name)
        apt.update()
        server.shutdown()
    assert apt.describe_update_errors() == ""
    files = source_files(apt.indexes_of(here / "used/Packages"))
    (key,) = (path for path, content in files.items() if content == KEY.encode())
    entry = f"deb [trusted=yes signed-by=/{key}] http://{host}/used ./\n"
    assert files["etc/apt/sources.list"].decode() == entry
    assert not any(b"secret" in content for content in files.values())


def test_fuzzed_control_files():
    generator = random.Random(0)
    for _ in range(2_000):
        for fields in stanzas("".join(generator.choices("Ab:\n\n #,|(é", k=30))):
            assert all(name.islower() and all(package_names(x)) for name, x in fields.items())
