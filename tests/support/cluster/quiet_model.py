"""The model of a cluster without random events."""

from msgspec.structs import replace

from maxwell.cluster.core.state_schema import JobRow
from support.cluster.simulation import Simulation

GIB = 1 << 30


class Quiet(Simulation):
    """A reliable network with two cores and 4 GiB per node, and jobs that never exit."""

    def __init__(self, nodes=2):
        super().__init__(0, nodes=nodes, jobs=0)
        self.loss_rate = self.rejection_rate = 0.0
        for node in self.nodes:
            node.core.metrics = replace(node.core.metrics, headroom_mw=9_000, memory_bytes=4 * GIB)
        self.wait()

    def job_duration_ms(self):
        return 10**9

    def wait(self, duration_ms=10_000):
        self.run(self.now + duration_ms)

    def add(self, *names, **fields):
        home = self.nodes[0]
        for name in names:
            row = JobRow(name=name, id=name, home="n0", work="{}", grants=(*"abcd",), **fields)
            self.send(home, home.core.submit(row, home.core.assignment.first_node(row)))
        self.wait()

    @property
    def running(self):
        return {name: node.name for node in self.nodes for name, _, _ in node.running()}

    def finish(self, job, **how):
        node = self.nodes[int(self.running[job][1:])]
        fence = node.core.attempts[job].fence
        node.processes[job, fence].has_ended = True
        node.core.on_exited(job, fence, "exited", **how)
        self.wait()
