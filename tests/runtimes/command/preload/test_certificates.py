"""Deferred certificate authorities accept and reject the same servers."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.certificates import server_tls_context
from support.runtimes.command.preload.project import SHARED

pytestmark = pytest.mark.slow

AGENT = """
    import asyncio, lib, os, socket, ssl, sys
    address = "127.0.0.1", int(sys.argv[1])

    def connect(context):
        context.wrap_socket(socket.create_connection(address), server_hostname="server").close()

    async def open_and_close(context):
        _, writer = await asyncio.open_connection(*address, ssl=context, server_hostname="server")
        writer.transport.abort()

    def connect_async(context):
        asyncio.run(open_and_close(context))

    for cafile in (None, os.environ["SSL_CERT_FILE"]):
        for use in (connect, connect_async, ssl.SSLContext.cert_store_stats):
            context = ssl.create_default_context(cafile=cafile)
            if vars(context):
                open("deferred", "w").close()
            try:
                print(use(context))
            except ssl.SSLCertVerificationError:
                print("rejected")
"""


@pytest.mark.parametrize("is_trusted", [True, False])
def test_server_is_verified(project, tmp_path, is_trusted):
    context = server_tls_context(tmp_path, "server")
    if not is_trusted:
        server_tls_context(tmp_path, "server")  # This replaces the file.
    project.install("lib.py", "import ssl")
    project.write("agent.py", AGENT)
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            env = {"SSL_CERT_FILE": str(tmp_path / "own.pem")}
            results = project.run_both(f"python agent.py {server.server_port}", env=env)
        finally:
            server.shutdown()
    assert (results[-1].code, results[-1].stdout.count("rejected")) == (0, 0 if is_trusted else 4)
    assert project.shared("lib") == SHARED
    assert (project.directory / "deferred").exists()
