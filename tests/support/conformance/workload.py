"""The program that scenarios run. Executes the steps in plan.json and journals what happens.

Uses only the standard library, to start quickly. Like a real agent, it exits with status 1 when a
call is refused. Every journal entry has the CPU time that the kernel has accounted to the process.
"""

import json
import os
import resource
import signal
import socket
import sys
import threading
import time

SERVICES = {
    "openai": ("OPENAI_BASE_URL", "OPENAI_API_KEY", "authorization"),
    "anthropic": ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_KEY", "x-api-key"),
    "azure": ("AZURE_OPENAI_ENDPOINT", "AZURE_OPENAI_API_KEY", "api-key"),
    "bedrock": ("AWS_ENDPOINT_URL_BEDROCK_RUNTIME", "AWS_BEARER_TOKEN_BEDROCK", "authorization"),
    "gemini": ("GOOGLE_GEMINI_BASE_URL", "GEMINI_API_KEY", "x-goog-api-key"),
    "openrouter": ("OPENROUTER_API_BASE", "OPENROUTER_API_KEY", "authorization"),
    "lab": ("LAB_BASE_URL", "LAB_API_KEY", "authorization"),
    "ollama": ("OLLAMA_HOST", "OLLAMA_API_KEY", "authorization"),
}


class FileJournal:
    spin_s = 0.005

    def __init__(self, path):
        self.descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        with open(path) as file:
            self.attempt = sum(json.loads(line)["event"] == "start" for line in file)

    def append(self, entry):
        """Returns the CPU time so far, in seconds."""
        entry |= {"attempt": self.attempt, "cpu_ns": time.process_time_ns()}
        os.write(self.descriptor, f"{json.dumps(entry)}\n".encode())
        return entry["cpu_ns"] / 1e9

    def is_resumed(self):
        time.sleep(0.05)
        return os.path.exists("resume")


class RemoteJournal:
    """Sends entries from a VM to `vm_journal.JournalServer`, which adds the host's CPU time."""

    spin_s = 0.05

    def __init__(self, url):
        address, self.job = url.removeprefix("tcp://").split("/")
        self.port, self.attempt, self.stream = int(address.partition(":")[2]), 0, None
        self.lock = threading.Lock()

    def append(self, entry):
        return self.exchange(entry)["cpu_ns"] / 1e9

    def is_resumed(self):
        time.sleep(0.3)
        return self.exchange({"event": "poll"})["is_resumed"]

    def exchange(self, entry):
        line = f"{json.dumps(entry | {'job': self.job, 'attempt': self.attempt})}\n".encode()
        with self.lock:
            for _ in range(3):  # A restore on another node resets the connection.
                try:
                    if self.stream is None:
                        connection = socket.socket()
                        connection.connect((b"127.0.0.1", self.port))
                        self.stream = connection.makefile("rwb")
                    self.stream.write(line)
                    self.stream.flush()
                    reply = json.loads(self.stream.readline())
                except (OSError, ValueError):
                    self.stream = None
                else:
                    self.attempt = reply["attempt"]
                    return reply
        raise ConnectionError("the journal server is unreachable")


class Workload:
    def __init__(self, journal):
        journal_type = RemoteJournal if journal.startswith("tcp://") else FileJournal
        self.open_journal = lambda: journal_type(journal)
        self.journal = self.open_journal()
        self.previous_id = ""
        self.log("start", cwd=os.getcwd())
        self.attempt = self.journal.attempt

    def log(self, event, **fields):
        return self.journal.append({"event": event, **fields})

    def run(self, steps):
        """Returns whether a call was refused, which skips the remaining steps."""
        return any(getattr(self, name)(*arguments) for name, *arguments in steps)

    def call(self, service, path, body, encoding=None):
        # These imports take a second under emulation.
        from http.client import HTTPConnection, HTTPException
        from urllib.parse import urlsplit

        url_variable, key_variable, header = SERVICES[service]
        url = urlsplit(os.environ[url_variable])
        assert url.hostname == "127.0.0.1", url
        headers = {"content-type": "application/json"}
        if key := os.environ.get(key_variable):
            headers[header] = f"Bearer {key}" if header == "authorization" else key
        if parent := os.environ.get("TEST_TRACEPARENT"):
            headers["traceparent"] = parent
        if service == "anthropic":
            headers["anthropic-version"] = "2023-06-01"
        data = json.dumps(body).replace("$PREVIOUS_ID", self.previous_id).encode()
        if encoding == "zstd":
            # A frame with one uncompressed block needs no library.
            headers["content-encoding"] = encoding
            data = b"\x28\xb5\x2f\xfd\x00\x58" + (len(data) << 3 | 1).to_bytes(3, "little") + data
        connection = HTTPConnection(url.netloc)
        try:
            connection.request("POST", url.path.rstrip("/") + path, data, headers)
            reply = connection.getresponse()
            status, text = reply.status, reply.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            status, text = 0, repr(error)
        finally:
            connection.close()
        if status == 200 and path in ("/responses", "/conversations") and not body.get("stream"):
            self.previous_id = json.loads(text)["id"]
        self.log("call", status=status, text=text)
        return status == 402

    def parallel(self, branches):
        refused = []
        threads = [
            threading.Thread(target=lambda steps=steps: refused.append(self.run(steps)))
            for steps in branches
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return any(refused)

    def ignore_refusal(self, step):
        self.run([step])

    def spin(self, cpu_s):
        end = self.log("spin") + cpu_s
        while self.log("spin") < end:
            until = time.process_time() + self.journal.spin_s
            while time.process_time() < until:
                pass

    def sleep(self, seconds):
        time.sleep(seconds)

    def pause(self):
        self.log("pause")
        while not self.journal.is_resumed():
            pass

    def on_sigterm(self, action):
        def log_and_exit(*_):
            self.journal = self.open_journal()  # The signal may have interrupted an append.
            self.journal.attempt = self.attempt
            self.exit(0)

        handlers = {
            "exit": lambda *_: os._exit(0),
            "log_and_exit": log_and_exit,
            "ignore": signal.SIG_IGN,
        }
        signal.signal(signal.SIGTERM, handlers[action])

    def load_dotenv(self):
        with open(".env") as file:
            for line in file.read().splitlines():
                name, _, value = line.partition("=")
                if value:
                    os.environ[name] = value.strip("'\"")

    def inspect(self):
        data_limit_bytes = resource.getrlimit(resource.RLIMIT_DATA)[0]
        os.umask(umask := os.umask(0))
        self.log(
            "inspect",
            environ=dict(os.environ),
            data_limit_bytes=data_limit_bytes,
            umask=umask,
            cpus=os.cpu_count(),
        )

    def fill_memfd(self, mebibytes):
        import ctypes

        descriptor = ctypes.CDLL(None).memfd_create(b"data", 0)
        for _ in range(mebibytes):
            os.write(descriptor, bytes(1 << 20))

    def echo(self, text):
        os.write(1, f"{text}\n".encode())

    def exit(self, code):
        self.log("exit", code=code)
        os._exit(code)


if __name__ == "__main__":
    with open("plan.json") as plan:
        attempts = json.load(plan)
    workload = Workload(sys.argv[1])
    workload.exit(int(workload.run(attempts[min(workload.attempt, len(attempts) - 1)])))
