"""A sandbox's requests for its own names stay inside it, although it has a proxy."""

import shutil
import sys

import pytest

import maxwell
from maxwell.runtimes.command.confine import own_names
from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.vm.images.importer import import_image
from maxwell.util.host_port import parse_allowlist
from support.frameworks.small_image import serving_image
from support.package_index import package_index
from support.runtimes.command.sandbox import skip_without_sandbox

CLIENT = """
import http.client, http.server, os, socket, sys, threading
body = os.urandom(300_000)
class Echo(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        received = self.rfile.read(len(body))
        self.wfile.write(b'HTTP/1.1 200 OK\\r\\n\\r\\n' + self.path.encode() + received)
server = http.server.HTTPServer(('', 8080), Echo)
threading.Thread(target=server.serve_forever, daemon=True).start()
def post(target, is_tunnel):
    proxy = http.client.HTTPConnection(os.environ['http_proxy'].removeprefix('http://'))
    if is_tunnel:
        proxy.set_tunnel(target)
    try:
        proxy.request('POST', '/a?b' if is_tunnel else f'http://{target}/a?b', body)
        return proxy.getresponse().read()
    except ConnectionError:
        return None
allowed, *names = sys.argv[1:]
for is_tunnel in (False, True):
    assert post(allowed, is_tunnel) == body
    for name in ('localhost', 'a.localhost', '127.0.0.9', '0.0.0.0', socket.gethostname(), *names):
        assert post(f'{name}:8080', is_tunnel) == b'/a?b' + body, name
        assert post(f'{name}:8081', is_tunnel) is None, name
"""
IN_VM = """
echo '127.0.1.1 other App.test # comment' >>/etc/hosts
python3 -c "$0" "$1" app.test
su -l root -c "curl -fsS http://$1/"
! grep -r "$http_proxy" /etc/profile /etc/profile.d
"""
AFTER_LOGIN = """
for shell in sh bash; do
    found=$(exec -c /bin/$shell -lc 'echo "$https_proxy $NO_PROXY"')
    [ "$found" = "${https_proxy:?} $NO_PROXY" ]
done
"""


def test_confined_command(tmp_path):
    skip_without_sandbox()
    with package_index() as host:
        command = [sys.executable, "-c", CLIENT, host]
        result = maxwell.run(command, confine=True, allow_hosts=[host], cwd=tmp_path)
    assert result.returncode == 0
    assert not result.report.warnings


@pytest.mark.usefixtures("vm_environment")
def test_vm_with_an_added_name_and_a_login_shell(tmp_path):
    with package_index() as host:
        command = ["sh", "-ec", IN_VM, CLIENT, host]
        result = maxwell.run(command, vm=True, allow_hosts=[host], cwd=tmp_path)
    assert result.returncode == 0


def test_login_shell_of_an_imported_image_without_a_profile(tmp_path, vm_environment, monkeypatch):
    shutil.copytree(vm_environment / "kernels", tmp_path / "vm/kernels")
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))
    with serving_image(tmp_path / "registry", "/app") as reference:
        import_image(reference, ["small"])
    (work := tmp_path / "work").mkdir()
    command = ["bash", "-ec", AFTER_LOGIN]
    result = maxwell.run(command, image="small", user="1234", allow_hosts=["a.test"], cwd=work)
    assert result.returncode == 0


def test_hosts_file_names_the_sandbox_unless_the_name_is_allowed(tmp_path, monkeypatch):
    (tmp_path / "hosts").write_text("\n127.0.1.1 x A.test # b.test\n10.0.0.1 b.test\n")
    monkeypatch.setattr(own_names, "_HOSTS_FILE", tmp_path / "hosts")
    assert own_names.own_addresses("a.test", parse_allowlist(["*"])) == ["127.0.1.1"]
    assert not own_names.own_addresses("a.test", parse_allowlist(["a.test"]))
    assert not own_names.own_addresses("b.test", [])


def test_no_proxy_hides_no_allowed_host():
    def no_proxy(*allowed):
        return NetworkPolicy(allowed, {}).proxy_settings(0)[1]["no_proxy"]

    assert no_proxy("*") == "localhost,127.0.0.1,::1,0.0.0.0,maxwell,127.0.0.0/8"
    assert no_proxy("127.0.0.2", "[fd00::1]", "*.maxwell") == "localhost,127.0.0.1,0.0.0.0"
