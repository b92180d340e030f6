"""The agent of judged batches that compete for model power."""

AGENT = r"""
import os, socket, sys
body, answer = sys.argv[1:]
address, _, path = os.environ["OPENAI_BASE_URL"].removeprefix("http://").partition("/")
with socket.create_connection(address.split(":")) as link:
    link.sendall(
        f"POST /{path}/chat/completions HTTP/1.0\r\nHost: {address}\r\n"
        f"Authorization: Bearer {os.environ['OPENAI_API_KEY']}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
    )
    assert b" 200 " in link.makefile("rb").read().partition(b"\r\n")[0]
print(answer)
"""
"""Makes one call and prints its answer. It imports little, so that the CPU is not scarce."""
