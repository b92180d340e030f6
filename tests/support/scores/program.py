"""An agent or a judge that asks `program_server` what to do. Usage: `program.py PORT NAME`."""

import json
import os
import signal
import socket
import sys


def call_model(body):
    """Returns whether a whole reply arrived. It avoids `urllib`, which is slow to import."""
    address, _, path = os.environ["OPENAI_BASE_URL"].removeprefix("http://").partition("/")
    lines = (
        f"POST /{path}/chat/completions HTTP/1.1",
        f"Host: {address}",
        f"Authorization: Bearer {os.environ['OPENAI_API_KEY']}",
        f"Content-Length: {len(body)}",
        "Connection: close",
        "",
        body,
    )
    with socket.create_connection(tuple(address.split(":"))) as gateway:
        gateway.sendall("\r\n".join(lines).encode())
        return b'"stop"' in gateway.makefile("rb").read()


def exceed_memory_limit():
    """Holds twice `user.MEMORY_MAX_MIB` until it is killed."""
    _held = b"x" * (256 << 20)
    signal.pause()


def main(port, name):
    with socket.create_connection(("127.0.0.1", port)) as server:
        replies = server.makefile()

        def ask(message):
            server.sendall(f"{json.dumps(message)}\n".encode())
            return json.loads(replies.readline())

        stdin = "" if name == "agent" else sys.stdin.read()
        body = ask([name, dict(os.environ), os.getcwd(), stdin])
        has_call_failed = body is not None and not call_model(json.dumps(body))
        code, output = ask(has_call_failed)
    if not isinstance(code, int):
        exceed_memory_limit()
    sys.stdout.write(output)
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:3]))
