"""Connects the daemon's interfaces to a simulated machine. Everything behind them is real."""

import hashlib
from concurrent.futures import Executor
from functools import partial

import msgspec

from maxwell.cluster.jobs.host import MemberHost
from maxwell.cluster.member_setup import join
from maxwell.energy import CpuTimes, EnergyModel
from maxwell.engine.core.prepared_workload import NO_MODULE, PreparedWorkload
from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler
from maxwell.engine.job_runtime import JobRuntime
from maxwell.node.api_process_supervisor import RESTART_DELAY_S
from maxwell.node.host import DaemonHost
from maxwell.node.http.app import NodeApi
from maxwell.node.http.engine_client import EngineClient
from maxwell.node.rpc.channel import RpcChannel
from maxwell.node.rpc.messages import EngineMessage, Ready, RpcRequest
from maxwell.node.storage.database import Store
from maxwell.node.storage.grant_files import free_grant_files
from maxwell.node.storage.shared_memory_counters import MeterFiles
from maxwell.records.api.auth_token import TOKEN_FILE, ReloadingToken
from support.simulation.machine.cells import ScriptedCells, Slots
from support.simulation.machine.disk import Reserve
from support.simulation.machine.gateway import ScriptedGateway
from support.simulation.machine.memory import MEMORY_BYTES, available_bytes
from support.simulation.machine.processes import MemorySocket
from support.simulation.machine.supervisors import ScriptedForkClient


class _Compiler(ModuleCompiler):
    """Admits any file. The job's first argument selects its script."""

    def open_cache(self):
        """Does nothing, because nothing is compiled."""

    def admit_all(self, modules):
        return {
            path: PreparedWorkload(
                path, f"sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}", path, NO_MODULE
            )
            for _, path in modules
        }


class _Runtime(JobRuntime):
    compiler_type = _Compiler

    def __init__(self, node):
        self._node = node

    def read_cpu(self):
        cells_ns = 0 if self._node.cells is None else self._node.cells.cpu_ns
        return CpuTimes(cells_ns=cells_ns, parent_ns=self._node.overhead_ns)

    def energy_model(self, config, on_measure):
        return EnergyModel.deterministic(self._node.core_power_mw, cells=config.cells)

    def create_slots(self, path, capacity):
        self._slots = self._node.shared_memory[path] = Slots(capacity)
        return self._slots

    def cell_pool(self, clock, energy, config):
        self._node.cells = ScriptedCells(self._node, self._slots, clock, energy)
        return self._node.cells

    def fork_client(self, variables, usage_prefix):
        self._node.usage_prefix = usage_prefix
        return ScriptedForkClient(self._node, usage_prefix)

    def gateway_process(self, clock):
        self._node.gateway = ScriptedGateway(self._node)
        return self._node.gateway


class _Meters(MeterFiles):
    def __init__(self, node):
        super().__init__(node.state, shared=node.shared_directory)
        self._memory = node.shared_memory

    def read(self, boot):
        return self._memory.get(self.path(boot))

    def clear(self):
        super().clear()
        self._memory.clear()


class _CompileThreads(Executor):
    def __init__(self, node):
        self._node = node

    def submit(self, work, /, *args):
        def run():
            work(*args)
            self._node.wake()

        self._node.engine_process.call_later(self._node.compile_s, run)


class _MemberHost(MemberHost):
    def __init__(self, node):
        self._node = node
        self.connect = node.nats.connect

    async def connection_error(self, origin, timeout_s):
        return self._node.provider_error

    def memory_bytes(self):
        return MEMORY_BYTES

    def available_memory_bytes(self):
        return available_bytes(self._node)

    def runs_vms(self):
        return False


class ApiProcess:
    """Implements the daemon's `ApiProcess`, with the real handlers and no listeners.

    Attributes:
        process: the current process.
        app: its ASGI application for the node's owner, once it has started.
    """

    def __init__(self, node, state, cluster):
        self._node, self._logs, self._join = node, state.logs, None
        if cluster is not None:
            config = msgspec.json.encode(cluster).decode()
            self._join = partial(join, config, host=_MemberHost(node))
        self.channel = RpcChannel(self._start(), RpcRequest, holds=True)

    def _start(self):
        node = self._node
        self._socket, link = MemorySocket.pair(node.loop)
        self._socket.on_readable = node.wake
        self._started_s, self.app = node.loop.time(), None
        self.process = node.new_process("api")
        self.process.on_exit += [link.close, lambda: node.nats.drop(node.name)]
        self.process.spawn(self._serve(link))
        return self._socket

    async def _serve(self, link):
        process = self.process
        engine = EngineClient(RpcChannel(link, EngineMessage), self._node.clock)
        try:
            api = self.node_api = NodeApi(engine, self._logs, self._join)
            if self._node.world.serves_keys:
                api.model_keys(ReloadingToken("", self._node.state / TOKEN_FILE), port=None)
            self.app = api.readiness.beside(api.app(owner_only=True))
            await api.run()
        except Exception as error:
            self._node.on_failure("the API process", error)
        process.kill()

    def announce_ready(self):
        self.channel.put(Ready(), force=True)

    def sweep_uploads(self, processes):
        """Does nothing, because no upload gets old enough."""

    def free_grants(self, grant_ids):
        free_grant_files(self._node.state, grant_ids, self._node.clock)

    def flush(self):
        self.channel.flush()

    @property
    def needs_restart(self):
        is_due = self._node.loop.time() - self._started_s >= RESTART_DELAY_S
        return is_due and not self.channel.is_open

    def restart(self):
        self.process.kill()
        self.channel.close()
        self.channel.reconnect(self._start())
        self.announce_ready()

    def disconnect(self):
        """Closes the engine's end of the channel, as its death does."""
        self._socket.close()

    def close(self):
        self.channel.flush()
        self.channel.close()


class SimulatedHost(DaemonHost):
    kills_groups = False
    """Whether the machine is a container with `memory.oom.group`."""

    def __init__(self, node):
        self._node = node
        self.clock, self.jobs = node.clock, _Runtime(node)

    def memory_bytes(self):
        return MEMORY_BYTES

    def available_memory_bytes(self):
        return available_bytes(self._node)

    def bytes_until_group_kill(self):
        if not self.kills_groups:
            return None
        if (free_bytes := available_bytes(self._node)) < 64 << 20:
            for supervisor in self._node.supervisors:
                if supervisor.memory_bytes:  # The node may stop it, and run its task again.
                    supervisor.attempt.lacked_memory = True
        return free_bytes

    def usable_cores(self, cells):
        return cells

    def reclaim(self, state):
        if self._node.api is not None:
            self._node.api.process.kill()
        return _Meters(self._node)

    def disk_reserve(self, state):
        return Reserve(self._node.disk)

    def open_database(self, path):
        return Store(path, clock=self.clock, connection_type=self._node.disk.connection_type)

    def start_api(self, state, listeners, cluster):
        self._node.api = ApiProcess(self._node, state, cluster)
        return self._node.api

    def compile_threads(self):
        return _CompileThreads(self._node)
