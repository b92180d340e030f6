"""`maxwell cp`, its routes and its Python methods, against a confined job on a real node."""

import asyncio
import bz2
import gzip
import lzma
import os
import socket
import subprocess
import sys
from http.client import IncompleteRead
from pathlib import Path
from uuid import uuid4

import pytest

import maxwell
from maxwell.client.aio import AsyncNode
from maxwell.client.file_transfer import Upload
from maxwell.client.job_files import archive_url
from maxwell.errors import MaxwellError
from maxwell.records.api.node_address import Address
from support.git import shell
from support.runtimes.command.sandbox import skip_without_sandbox


@pytest.fixture(scope="module")
def node():
    skip_without_sandbox()
    with maxwell.local_node(budget="100 kJ") as node:
        yield node


@pytest.fixture(scope="module")
def job(node, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("job"))
        return node.submit(["sleep", "infinity"], name="box", confine=True, funds="50 kJ")


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def inside(job, script) -> bytes:
    return job.exec(["sh", "-ec", script], check=True).stdout


def test_read_and_write(job):
    name = os.fsdecode(b"new/a b+&%\xff")
    job.write_file(name, "é", mode=0o750)
    assert job.read_file(name) == "é".encode()
    inside(job, "ln -s new/a* link")
    job.write_file("link", data := os.urandom(3 << 20))
    assert job.read_file(name) == job.read_file("link", bytes_max=len(data)) == data
    assert inside(job, "stat -c %a new/*; test -O new/*") == b"750\n"
    assert job.read_file("/proc/self/status").startswith(b"Name:")
    for action, message in (
        (lambda: job.read_file("missing"), "missing: No such file"),
        (lambda: job.read_file("new"), "Is a directory"),
        (lambda: job.read_file("/dev/zero"), "device"),
        (lambda: job.read_file(name, bytes_max=10), "exceeds"),
        (lambda: job.write_file("new", data), "Is a directory"),
        (lambda: job.copy_out("new", "missing/new"), "No such file"),
        (lambda: job.copy_in("missing", "."), "'missing': No such file"),
    ):
        with pytest.raises(MaxwellError, match=message) as raised:
            action()
        assert isinstance(raised.value, FileNotFoundError) == ("No such file" in message)


def test_symlink_does_not_lead_out_of_the_sandbox(job, tmp_path):
    Path("private").write_text("host")
    inside(job, f"ln -s {tmp_path}/private outside")
    with pytest.raises(MaxwellError, match="No such file"):
        job.copy_out("outside", "copy", follow_link=True)
    with pytest.raises(MaxwellError, match="No such file"):
        job.copy_in(__file__, "outside")
    assert Path("private").read_text() == "host"


def test_unreadable_file_is_named_before_the_first_byte(job):
    inside(job, "mkdir part; truncate -s 1M part/a part/b; chmod 0 part/b")
    with pytest.raises(MaxwellError, match="part/b: Permission denied"):
        job.copy_out("part", ".")
    assert not os.listdir()


def test_omitted_files_are_reported_without_a_warning_handler(job):
    inside(job, "mkdir links; ln -s /bin/sh links/shell")
    with pytest.warns(UserWarning, match="links/shell"):
        job.copy_out("links", ".")
    os.mkfifo("links/fifo")
    with pytest.warns(UserWarning, match="links/fifo"):
        job.copy_in("links", ".")


def test_state_directory_of_a_node_is_not_copied(job):
    shell(".", "mkdir -p home/state; cd home; touch f node.lock state/node.lock state/token")
    with pytest.warns(UserWarning, match="state directory.*home/state"):
        job.copy_in("home", ".")
    assert inside(job, "ls home") == b"f\nnode.lock\n"


def test_streams_are_not_copied_as_empty_files_or_dead_links(job):
    with subprocess.Popen(["true"], stdout=subprocess.PIPE) as child:
        for source in ("/proc/version", f"/dev/fd/{child.stdout.fileno()}", "/dev/stdin"):
            with pytest.raises(MaxwellError, match="save it to a file"):
                job.copy_in(source, "stream")
    Path("empty").touch()
    job.copy_in("empty", "stream")


def test_failure_halfway_aborts_the_response(node, job):
    inside(job, "truncate -s 100M shrinks")
    with node.opened("GET", archive_url("box", "shrinks")) as response:
        inside(job, ": >shrinks")
        with pytest.raises(IncompleteRead):
            response.read()


def test_rejected_upload_stops_sending(node, job):
    endless = iter(lambda: b"x" * 65536, b"")
    with pytest.raises(MaxwellError, match="tar archive: invalid header"):
        Upload(archive_url(job.name, "."), "copy", endless).run(node)


def test_asyncio_client(node, job):
    shell(".", "mkdir src; seq 200000 >src/f; mkfifo src/fifo")
    warnings = []

    async def copy():
        async with AsyncNode(node.address) as client:
            client.on_warning, box = warnings.append, client.process(job.name)
            await box.copy_in(Path("src"), "async")
            await box.write_file("async/empty", b"")
            assert await box.read_file("async/empty") == b""
            await box.copy_out("async", Path("back"))
            for source, path in (("missing", "."), ("src", "missing/a")):
                with pytest.raises(MaxwellError, match=r"missing.*No such file"):
                    await box.copy_in(source, path)

    asyncio.run(copy())
    shell(".", "cmp src/f back/f")
    assert warnings == ["not copied to the job (FIFO, socket or device): 'src/fifo'"]


def test_asyncio_client_closes_the_socket_of_a_rejected_upload():
    """The server answers without reading, so the client's write buffer never drains."""

    async def upload(server):
        started = asyncio.Event()

        async def blocks():
            while True:
                started.set()
                yield bytes(8 << 20)

        async def reject():
            await started.wait()
            peer = server.accept()[0]
            peer.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
            return peer

        rejecting = asyncio.create_task(reject())
        async with AsyncNode(Address(socket=server.getsockname().decode())) as client:
            with pytest.raises(MaxwellError):
                async with client.opened("PUT", "/", blocks()):
                    pass
        with await rejecting as peer, pytest.raises(BrokenPipeError):
            peer.send(b"x")

    with socket.create_server(f"\0maxwell-test-{uuid4()}", family=socket.AF_UNIX) as server:
        asyncio.run(upload(server))


@pytest.mark.slow
@pytest.mark.usefixtures("job")
def test_command_line(node):
    def cp(*arguments, data=b"", status=0):
        command = [sys.executable, "-m", "maxwell", "cp", "--node", node.address.socket, *arguments]
        done = subprocess.run(command, input=data, capture_output=True, check=False)
        assert done.returncode == status, done.stderr
        return done.stderr if status else done.stdout

    shell(".", "echo text >f; ln -s f a:b")
    cp("-L", "./a:b", "box:")
    cp("-", "box:/tmp", data=(archive := cp("box:a:b", "-")))
    for module in (gzip, bz2, lzma):
        cp("-", "box:/tmp", data=module.compress(archive))
    assert b"ended before" in cp("-", "box:/tmp", data=gzip.compress(archive)[:-4], status=1)
    cp("box:/tmp/a:b", "./c:d")
    assert Path("c:d").read_text() == "text\n"
    assert b"wildcards" in cp("box:missing*", ".", status=1)
    assert b"./a:b" in cp("a:b", "box:", status=2)
