"""A strict fake of the `firecracker` program, version 1.16.1, which needs no KVM.

It serves the requests that Maxwell uses and rejects unknown fields and requests in the wrong state.
Its guest answers the agent's handshakes. test_firecracker.py verifies it by running the same tests
against the real program; see tests/runtimes/vm/nested.
"""

import json
import os
import re
import socket
import struct
import sys
import threading
import zlib
from contextlib import suppress
from pathlib import Path

AGENT_PORT = 52
AGENT_REPLIES = {16: (32, 1), 24: (39, 0)}
"""WAKE is answered with READY and the protocol version, and QUIESCE with QUIESCED."""
MARKER = b"guest memory"
MARKER_OFFSET = 3 << 20
# The required and optional fields of each request.
REQUESTS = {
    "PUT /machine-config": ({"vcpu_count": int, "mem_size_mib": int}, {}),
    "PUT /cpu-config": ({}, {"cpuid_modifiers": list}),
    "PUT /boot-source": ({"kernel_image_path": str}, {"initrd_path": str, "boot_args": str}),
    "PUT /drives": (
        {"drive_id": str, "is_root_device": bool},
        {"path_on_host": str, "is_read_only": bool, "cache_type": str},
    ),
    "PUT /vsock": ({"guest_cid": int, "uds_path": str}, {}),
    "PUT /balloon": ({"amount_mib": int, "deflate_on_oom": bool}, {"free_page_reporting": bool}),
    "PUT /actions": ({"action_type": str}, {}),
    "PUT /snapshot/load": ({"snapshot_path": str, "mem_backend": dict}, {"resume_vm": bool}),
    "PUT /snapshot/create": ({"snapshot_path": str, "mem_file_path": str}, {}),
    "PATCH /vm": ({"state": str}, {}),
}
AFTER_START = {"PUT /snapshot/create", "PATCH /vm"}


class RejectedError(Exception):
    pass


def require(condition, message):
    if not condition:
        raise RejectedError(message)


def listen(path):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    return listener


class FakeVm:
    def __init__(self):
        self.config = {}
        self.is_started = False
        self.is_doomed = False
        self.running = threading.Event()
        self.has_reset_event = False
        self.is_vsock_blocked = False
        self.generation = 0

    def handle(self, request, fields):
        if request.startswith("PUT /drives/"):
            request, _, drive_id = request.rpartition("/")
            require(fields.get("drive_id", drive_id) == drive_id, "The id from the path differs")
        require(request in REQUESTS, "Invalid request method and/or path")
        required, optional = REQUESTS[request]
        for name, value in fields.items():
            require(name in required | optional, f"unknown field `{name}`")
            require(type(value) is (required | optional)[name], "invalid type")
        for name in required:
            require(name in fields, f"missing field `{name}`")
        when = "after" if self.is_started else "before"
        require(
            (request in AFTER_START) == self.is_started,
            f"The requested operation is not supported {when} starting the microVM.",
        )
        name = request.split("/", 1)[1].replace("/", "_").replace("-", "_")
        getattr(self, name, lambda **_: None)(**fields)
        if name == "drives":
            self.config.setdefault(name, []).append(fields)
        elif not self.is_started:
            self.config[name] = fields

    def machine_config(self, vcpu_count, **_):
        require(1 <= vcpu_count <= 32, "The number of vCPUs must be greater than 0")

    def cpu_config(self, cpuid_modifiers=()):
        for entry in cpuid_modifiers:
            for name, kind in (("leaf", str), ("subleaf", str), ("flags", int)):
                require(name in entry, f"missing field `{name}`")
                require(type(entry[name]) is kind, "invalid type")
            for modifier in entry["modifiers"]:
                require(re.fullmatch("e[a-d]x", modifier["register"]), "Invalid CPUID register")
                require(re.fullmatch("0b[01x]{,32}", modifier["bitmap"]), "Failed to parse string")

    def boot_source(self, kernel_image_path, initrd_path=None, **_):
        for path in filter(None, (kernel_image_path, initrd_path)):
            open(path, "rb").close()

    def drives(self, path_on_host, is_read_only=False, cache_type="Unsafe", **_):
        require(cache_type in {"Unsafe", "Writeback"}, "unknown variant")
        open(path_on_host, "rb" if is_read_only else "r+b").close()

    def vsock(self, uds_path, **_):
        threading.Thread(target=self.accept, args=(listen(uds_path),), daemon=True).start()

    def actions(self, action_type):
        require(action_type == "InstanceStart", "unknown variant")
        require("boot_source" in self.config, "Cannot start microvm without kernel configuration.")
        self.is_started = True
        self.running.set()

    def vm(self, state):
        require(state in {"Paused", "Resumed"}, "unknown variant")
        if state == "Paused":
            self.running.clear()
            return
        # Upstream defect, fixed by pull request 6100: after a resume, the vsock device waits for
        # the guest to acknowledge a reset event, which only a snapshot sends.
        self.is_vsock_blocked = not self.has_reset_event
        self.has_reset_event = False
        self.running.set()

    def snapshot_create(self, snapshot_path, mem_file_path):
        require(not self.running.is_set(), "save/restore unavailable while running")
        self.has_reset_event = True
        self.generation += 1
        Path(snapshot_path).write_bytes(zlib.compress(json.dumps(self.config).encode()))
        with open(mem_file_path, "wb") as memory:
            memory.writelines(
                (MARKER if offset == MARKER_OFFSET else b"").ljust(1 << 20, b"\0")
                for offset in range(0, self.memory_bytes, 1 << 20)
            )

    def snapshot_load(self, snapshot_path, mem_backend, resume_vm=False):
        require(not self.config, "not allowed after configuring boot-specific resources")
        require(mem_backend["backend_type"] == "File", "unknown variant")
        self.is_doomed = True
        try:
            self.config = json.loads(zlib.decompress(Path(snapshot_path).read_bytes()))
        except zlib.error:
            raise RejectedError("Failed to load snapshot state from file") from None
        with open(mem_backend["backend_path"], "rb") as memory:
            require(memory.seek(0, os.SEEK_END) == self.memory_bytes, "wrong memory size")
            require(os.pread(memory.fileno(), len(MARKER), MARKER_OFFSET) == MARKER, "bad memory")
        for drive in self.config["drives"]:
            self.drives(**drive)
        self.vsock(**self.config["vsock"])
        self.is_doomed, self.is_started, self.has_reset_event = False, True, True
        if resume_vm:
            self.vm("Resumed")

    @property
    def memory_bytes(self):
        return self.config["machine_config"]["mem_size_mib"] << 20

    def accept(self, listener):
        listener.accept()[0].close()  # The agent is not listening yet.
        while True:
            threading.Thread(target=self.agent, args=listener.accept()[:1], daemon=True).start()

    def agent(self, connection):
        with suppress(OSError), connection, connection.makefile("rb") as reader:
            if reader.readline() != b"CONNECT %d\n" % AGENT_PORT:
                return
            self.running.wait()
            generation = self.generation
            reply = b"OK 1073741824\n"
            while not self.is_vsock_blocked and generation == self.generation:
                connection.sendall(reply)
                if not (length := reader.read(4)):
                    return
                kind = reader.read(int.from_bytes(length, "little"))[0]
                reply = struct.pack("<IBI", 5, *AGENT_REPLIES[kind])
                self.running.wait()
            if self.is_vsock_blocked:
                reader.read()


def serve(connection, vm):
    with connection.makefile("rb") as reader:
        while line := reader.readline():
            method, path, _ = line.decode().split()
            lines = iter(reader.readline, b"\r\n")
            headers = dict(header.strip().lower().split(b": ") for header in lines)
            fields = json.loads(reader.read(int(headers[b"content-length"])))
            head, body = "HTTP/1.1 204 \r\n", ""
            try:
                vm.handle(f"{method} {path}", fields)
            except (RejectedError, OSError) as error:
                body = json.dumps({"fault_message": str(error)})
                head = f"HTTP/1.1 400 \r\nContent-Length: {len(body)}\r\n"
            connection.sendall(f"{head}Server: Firecracker API\r\n\r\n".encode())
            if body:
                connection.sendall(body.encode())
            if vm.is_doomed:
                sys.exit("Error: RunWithApi(BuildMicroVmError(Restore))")


def main():
    match sys.argv[1:]:
        case ["--api-sock", path, "--level", "Error"]:
            listener, vm = listen(path), FakeVm()
            while True:
                serve(listener.accept()[0], vm)
        case _:
            sys.exit(f"unexpected arguments: {sys.argv[1:]}")


if __name__ == "__main__":
    main()
