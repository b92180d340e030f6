"""Starts a mock provider, and in front of it a default node or nginx."""

from __future__ import annotations

import os
import random
import resource
import shutil
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import maxwell
from harness import REPOSITORY
from harness.agent_calls import Agent

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

NGINX: Final = shutil.which("nginx", path=f"{os.defpath}:/usr/sbin:{REPOSITORY}/build/bin")
_NGINX_CONFIG: Final = """daemon off; master_process off; pid nginx.pid; error_log stderr;
events { worker_connections %d; }
http { access_log off; client_max_body_size 64m; client_body_buffer_size 1m;
  client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4;
  scgi_temp_path t5; upstream mock { server 127.0.0.1:%d; keepalive 1000; }
  server { listen 127.0.0.1:%d backlog=4096; location / { proxy_pass https://mock;
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; } } }
"""
_START_S: Final = 240.0
_DESCRIPTORS_PER_AGENT: Final = 3
"""A proxy needs two. The third leaves room for its idle connections and its reserve."""


@dataclass
class Target:
    """A proxy under test.

    Attributes:
        pid: the root of its processes.
        grow_to: adds agents until there are that many.
        owed_microusd: what the completed calls have cost at list prices.
    """

    name: str
    pid: int
    grow_to: Callable[[int], None]
    agents: list[Agent] = field(default_factory=list[Agent])
    owed_microusd: int = 0
    has_failed_calls: bool = False
    excluded: set[int] = field(default_factory=set[int])

    def pids(self) -> list[int]:
        """Returns its processes, without the agents' own."""
        return [pid for pid in _tree(self.pid) if pid not in self.excluded]

    def forwarding_pids(self) -> list[int]:
        """Returns the processes that forward calls."""
        return [pid for pid in self.pids() if "gateway.main" in _proc(pid, "cmdline")] or [self.pid]

    def cpu_ms(self) -> float:
        """Returns the CPU time of `pids`."""
        return _cpu_ms(self.pids())


def agents_max() -> int:
    """Returns the number of agents for which this machine has enough descriptors and ports."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    return min(descriptors // _DESCRIPTORS_PER_AGENT, last - first)


def resident_kib(pids: list[int]) -> int:
    """Returns the resident memory of processes."""
    return (
        sum(int(_proc(pid, "statm").split()[1]) for pid in pids) * os.sysconf("SC_PAGESIZE") >> 10
    )


def _cpu_ms(pids: list[int]) -> float:
    total_ns = 0
    for pid in pids:
        with suppress(OSError):
            total_ns += time.clock_gettime_ns((~pid << 3) | 2)
    return total_ns / 1e6


def _proc(pid: int, name: str) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_text()
    return ""


def _tree(pid: int) -> list[int]:
    found = [pid]
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            found += [one for child in path.read_text().split() for one in _tree(int(child))]
    return found


def _wait_for(is_ready: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + _START_S
    while not is_ready():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} did not start")
        time.sleep(0.05)


def _listens(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def _running_node(state: Path) -> Generator[int]:
    """Runs a default node, and yields its process ID."""
    program = REPOSITORY / ".venv/bin/maxwell"
    words = [program, "up", "--state", state, "--no-web-ui"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            status = [program, "ps", "--node", state]
            _wait_for(
                lambda: not subprocess.run(status, capture_output=True, check=False).returncode,
                "the node",
            )
            yield process.pid
        finally:
            process.terminate()


class Rig:
    """The mock provider, whose certificate the node trusts."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._directory = directory
        self._count = 0
        files = [str(directory / "certificate.pem"), str(directory / "key.pem")]
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        request += " -subj /CN=mock -addext subjectAltName=IP:127.0.0.1"
        words = [*request.split(), "-out", files[0], "-keyout", files[1]]
        subprocess.run(words, check=True, capture_output=True)
        os.environ["SSL_CERT_FILE"] = files[0]
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._port = listener.getsockname()[1]
            module = "harness.streaming_provider"
            words = [sys.executable, "-m", module, str(listener.fileno()), *files]
            process = subprocess.Popen(
                words, pass_fds=[listener.fileno()], cwd=REPOSITORY / "benches"
            )
        stack.enter_context(process)
        stack.callback(process.terminate)
        self._mock_pid = process.pid
        self._tls = ssl.create_default_context(cafile=files[0])

    def generator_cpu_ms(self) -> float:
        """Returns the CPU time of the mock and of this process, which is the client."""
        return _cpu_ms([self._mock_pid, os.getpid()])

    def direct_agent(self) -> Agent:
        """Returns an agent that calls the mock without a proxy."""
        return Agent(self._port, "fake", has_prefix=False, tls=self._tls)

    @contextmanager
    def nginx(self, count: int) -> Generator[Target]:
        """Starts nginx with one process."""
        assert NGINX is not None
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        user = "user root;\n" * (os.getuid() == 0)  # The default group may not exist.
        config = _NGINX_CONFIG % (agents_max() * _DESCRIPTORS_PER_AGENT, self._port, port)
        (self._directory / "nginx.conf").write_text(user + config)
        words = [NGINX, "-p", self._directory, "-e", "stderr", "-c", "nginx.conf"]

        def grow_to(total: int) -> None:
            while len(target.agents) < total:
                target.agents.append(Agent(port, "fake", has_prefix=False))

        with subprocess.Popen(words) as process:
            try:
                _wait_for(lambda: _listens(port), "nginx")
                target = Target("nginx", process.pid, grow_to)
                grow_to(count)
                yield target
            finally:
                process.terminate()

    @contextmanager
    def node(self, count: int, *, transcripts: bool = False) -> Generator[Target]:
        """Starts a default node with a sleeping job for each agent, and checks its bill."""
        self._count += 1
        keys = self._directory / f"keys-{self._count}"
        keys.mkdir()
        url = f"https://127.0.0.1:{self._port}"
        env = {"PATH": os.defpath, "OPENAI_BASE_URL": f"{url}/v1", "ANTHROPIC_BASE_URL": url}
        env |= {"OPENAI_API_KEY": "fake", "ANTHROPIC_API_KEY": "fake"}
        env["MAXWELL_GATEWAY_CANCEL"] = "openai,anthropic"  # As for their own hosts.
        script = 'echo $$ $OPENAI_BASE_URL $OPENAI_API_KEY > "$0"; exec sleep 3600'
        state = self._directory / f"state-{self._count}"
        with _running_node(state) as pid, maxwell.connect_sync(state) as node:

            def grow_to(total: int) -> None:
                paths = [keys / str(number) for number in range(len(target.agents), total)]
                for path in paths:
                    path.touch()
                    argv = ["sh", "-c", script, str(path)]
                    node.submit(argv, env=env, spend_max="1000 USD", transcripts=transcripts)
                _wait_for(lambda: all(path.stat().st_size for path in paths), "agents")
                for path in paths:
                    agent_pid, base_url, key = path.read_text().split()
                    port = int(base_url.split(":")[2].partition("/")[0])
                    target.agents.append(Agent(port, key, has_prefix=True))
                    target.excluded.add(int(agent_pid))
                # Consecutive jobs share a worker, and must not all call at the same time.
                random.shuffle(target.agents)

            target = Target("Maxwell", pid, grow_to)
            grow_to(count)
            yield target
            if target.has_failed_calls:
                return  # The client does not know what they have cost.
            time.sleep(0.5)
            billed = sum(bill.cost_microusd for job in node.processes() for bill in job.models)
            if billed != target.owed_microusd:
                raise RuntimeError(f"billed {billed} microdollars for {target.owed_microusd}")
