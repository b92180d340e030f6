"""Checks of detached commands, file operations and ports that hold in every kind of sandbox."""

import json
import random
import socket
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from subprocess import CalledProcessError
from urllib.parse import urlencode

import pytest

from maxwell.client.requests import process_path
from support.conformance.tenant import rejected
from support.program import HANG_S, await_true

SERVER = """
import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
client = server.accept()[0]
server.close()
while data := client.recv(65536):
    client.sendall(data.upper())
client.sendall(b"bye")
"""


class Api:
    """Sends raw requests for one job."""

    def __init__(self, node, job):
        self._node, self._job = node, job

    @contextmanager
    def connected(self, method, resource, headers=(), **query):
        with closing(self._node._transport._connect(HANG_S)) as connection:
            path = process_path(self._job.name, f"{resource}?{urlencode(query)}")
            connection.putrequest(method, path)
            for header in (*headers, *self._node.address.headers.items()):
                connection.putheader(*header)
            connection.endheaders()
            yield connection

    def raw(self, method, resource, body=b"", **query):
        with self.connected(method, resource, [("Content-Length", len(body))], **query) as link:
            link.send(body)
            response = link.getresponse()
            return response.status, response.read()

    def ask(self, method, resource, body=b"", **query):
        status, content = self.raw(method, resource, body, **query)
        return status, json.loads(content)

    def post(self, resource, **body):
        return self.ask("POST", resource, json.dumps(body).encode())

    def put(self, path, data, **query):
        return self.ask("PUT", "/files/data", data, path=path, **query)


def output(command):
    return b"".join(part for _, part in command)


def check_detached_commands(node, job):
    api = Api(node, job)
    # A cluster takes a moment to pass a disconnect on. The server then has only two sockets.
    alone = "until [ $(ls -l /proc/$PPID/fd | grep -c socket) = 2 ]; do sleep 0.05; done"
    script = f"read a; {alone}; head -c 1000000 /dev/zero; echo end; : >written; cat; exit 3"
    pid = job.exec_detached(script, stdin=True, env={"A": "b"}, tag="first")
    (found,) = job.exec_list()
    assert (found.pid, found.command[2], found.env, found.tag) == (pid, script, {"A": "b"}, "first")

    def send(data, **body):
        return api.post(f"/exec/{pid}", input=b64encode(data).decode(), **body)

    assert send(b"\n") == (200, {"is_stdin_open": True})
    await_true("it has written", lambda: api.ask("GET", "/files", path="written")[0] == 200)
    blocks = [bytes([letter]) * 300_000 for letter in b"abcd"]
    with job.exec_attach(pid) as first, ThreadPoolExecutor(8) as pool:
        parts, replayed = iter(first), b""
        while not replayed.endswith(b"end\n"):
            replayed += next(parts)[1]
        assert len(replayed) == 256 << 10
        with job.exec_attach(pid) as second:
            second._wait_for_pid("")
            outputs = [pool.submit(output, follower) for follower in (parts, second)]
            assert {status for status, _ in pool.map(send, blocks)} == {200}
            assert send(b"", close_stdin=True) == (200, {"is_stdin_open": False})
            data = outputs[0].result()
            assert data == outputs[1].result()
        assert sorted(data[at : at + 300_000] for at in range(0, len(data), 300_000)) == blocks
        assert first.exit_code == second.exit_code == 3
    assert (send(b"a")[0], job.exec_list()) == (404, [])
    with rejected("MX2002", "no detached command"), job.exec_attach(pid) as gone:
        output(gone)

    pid = job.exec_detached(["sleep", "3600"])
    assert send(b"a")[1]["code"] == "MX2005"
    assert send(b"", signal=9)[0] == 200
    await_true("it has ended", lambda: not job.exec_list())
    with pytest.raises(CalledProcessError, match="127"):
        job.exec_detached(["/missing"])
    limited = {"command": ["sleep", "3600"], "detach": True, "tty": True, "timeout_ms": 1}
    lines = api.raw("POST", "/exec", json.dumps(limited).encode())[1].splitlines()
    _, started, last = filter(None, map(json.loads, lines))
    assert (started["tty"], last) == (True, {"exit_code": 124, "timed_out": True})


def check_files(node, job):
    api, data = Api(node, job), random.Random(0).randbytes(1 << 20)
    top = api.post("/files", action="mkdir", path="top")[1][0]["path"]
    with api.connected("GET", "/files/events", path="top", recursive=1, entries=1) as watch:
        events = filter(None, map(json.loads, watch.getresponse()))
        assert next(events) == {"kind": "ready"}
        entry = api.put("top/a/b/file", data)[1]
        assert (entry["path"], entry["size_bytes"]) == (f"{top}/a/b/file", len(data))
        job.exec("cd top; ln -s a/b/file link; ln -s none dead; mkfifo fifo", check=True)
        assert api.raw("GET", "/files/data", path="top/link") == (200, data)
        job.exec("chmod 700 top/link", check=True)
        assert api.put("top/link", b"new")[1]["target"] == entry["path"]
        api.post("/files", action="remove", path="top/dead")
        seen = [(e["kind"], e["name"]) for e in iter(lambda: _unless_removal(next(events)), None)]
    assert {name for _, name in seen} == {"a", "a/b", "a/b/file", "link", "dead", "fifo"}, seen
    assert seen[-2:] == [("chmod", "a/b/file"), ("write", "a/b/file")], seen
    assert {("create", "a/b/file"), ("write", "a/b/file")} <= set(seen[:-2])

    with api.connected("PUT", "/files/data", [("Content-Length", 9 << 20)], path="top/link") as cut:
        cut.send(data * 4)

    def listing():
        entries = api.ask("GET", "/files", path="top", depth=3)[1]
        return [(entry["path"].removeprefix(top), entry["kind"]) for entry in entries]

    kinds = ["directory", "directory", "file", "other", "symlink"]
    expected = list(zip(["/a", "/a/b", "/a/b/file", "/fifo", "/link"], kinds, strict=True))
    await_true("no partial file remains", lambda: listing() == expected)
    assert api.raw("GET", "/files/data", path="top/a/b/file") == (200, b"new")
    assert api.ask("GET", "/files", path="top/a/b/file")[1][0]["mode"] == 0o700
    assert b"Name:" in api.raw("GET", "/files/data", path="/proc/self/status")[1]
    assert api.put("top/empty", b"")[0] == 200
    assert api.raw("GET", "/files/data", path="top/empty") == (200, b"")

    for resource, path, status in [
        ("/files", "top/none", 404),
        ("/files/data", "top/fifo", 400),
        ("/files/data", "/dev/zero", 400),
        ("/files/data", "top", 400),
        ("/files/events", "top/none", 404),
        ("/files/events", "top/empty", 400),
    ]:
        answer = api.ask("GET", resource, path=path)
        assert (answer[0], answer[1]["code"]) == (status, "MX1101"), (resource, path)
        assert (path if path[0] == "/" else top + path[3:]) in answer[1]["message"]
    assert api.post("/files", action="mkdir", path="top")[0] == 409
    assert api.post("/files", action="move", path="top", destination="/dev/shm/x/y")[0] == 200
    assert api.raw("GET", "/files/data", path="/dev/shm/x/y/link") == (200, b"new")
    for _ in range(2):
        assert api.post("/files", action="remove", path="/dev/shm/x") == (200, [])
    assert job.exec("test -e top -o -e /dev/shm/x").exit_code == 1
    status, error = api.ask("GET", "/files", path=".", user="absent")
    assert (status, error["code"], error["message"][:12]) == (400, "MX1001", "unknown user")


def _unless_removal(event):
    return None if event["kind"] == "remove" else event


def check_ports(node, job):
    api = Api(node, job)
    with job.exec_stream(["python3", "-ISc", SERVER]) as server:
        parts, line = iter(server), b""
        while not line.endswith(b"\n"):
            line += next(parts)[1]
        resource = f"/ports/{int(line)}"
        with api.connected("POST", resource, [("Transfer-Encoding", "chunked")]) as link:
            writer: socket.socket = link.sock
            response = link.getresponse()
            for word in (b"one", b"two"):
                writer.sendall(b"3\r\n%b\r\n" % word)
                assert response.read(3) == word.upper()
            writer.sendall(b"0\r\n\r\n")
            assert response.read() == b"bye"
    status, error = api.ask("POST", resource)
    assert (status, error["code"]) == (502, "MX2005")
    assert api.ask("POST", "/ports/65536")[0] == 400


def check_users(node, job):
    """Needs a VM that runs as root."""
    api = Api(node, job)
    for _ in range(2):
        job.exec(["/proc/self/exe", "add-user", "ann"], check=True)
    job.exec("echo extra:x:77:ann >>/etc/group; test $(grep -c ann /etc/passwd) = 1", check=True)
    script = "echo $(id -un; id -Gn; pwd) $HOME $USER >/dev/stdout"
    expected = b"ann ann extra /home/ann /home/ann ann"
    assert job.exec(script, user="ann", cwd="~").stdout.strip() == expected
    with job.exec_stream(script, user="ann", cwd="~", tty=True) as terminal:
        assert output(terminal).strip() == expected
    with rejected("MX1001", "^unknown user"):
        job.exec("true", user="absent")

    old = json.dumps({"user.a.old": "1", "user.kept": "2"})
    entry = api.put("~/file", b"", user="ann", attributes=old)[1]
    assert (entry["path"], entry["owner"], entry["mode"]) == ("/home/ann/file", "ann", 0o644)
    new = {"attributes": '{"user.a.new": "3"}', "attribute_prefix": "user.a."}
    entry = api.put("/home/ann/file", b"", **new)[1]
    assert (entry["owner"], entry["attributes"]) == ("ann", {"user.kept": "2", "user.a.new": "3"})
    assert api.put("/etc/passwd", b"", user="ann")[0] == 403
    job.exec("echo old >/etc/shared; chmod 666 /etc/shared", check=True)
    assert api.put("/etc/shared", b"a", user="ann")[1]["size_bytes"] == 1


def check_memory_limit(job):
    pid = job.exec_detached(["sleep", "3600"])
    done = job.exec(["python3", "-ISc", "a = [b'x' * 10_000_000 for _ in range(90)]"])
    assert (done.exit_code, b"memory limit" in done.stderr) == (137, True)
    job.exec(f"kill {pid}", check=True)
    await_true("it has ended", lambda: not job.exec_list())
