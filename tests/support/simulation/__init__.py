"""A deterministic simulation of real nodes; see "Simulation" in CONTRIBUTING.md.

It simulates time, NATS, storage faults and the running of jobs: a job is a script that computes,
sleeps and calls models. VMs, GPUs, heat, rewards and the auction are not simulated.

Half of the seeds run an evaluation (`evaluation.py`): a task list that writes files and calls a
provider that declines some calls, under limits that bind, and sometimes with a judge. The others
mix jobs, grants and requests.

A seed decides the configuration, the jobs and the faults: crashes, also around a commit, power
cuts, pauses, full disks, clock steps, partitions, lost and late messages, NATS outages and
rollbacks, and the loss of a machine. Rollbacks are combined only with faults that keep the nodes'
caches. Odd seeds use default options. `tests/simulation/test_seeds.py` has faults that CI's seeds
must catch; run its slow tests after changing what seeds draw.

`audit.py` has the invariants, which compare Maxwell's ledgers and answers with what each script
really did. They are checked at every step. Once the faults stop, every job must end before any
`node rm`, one retry must complete a task list, requests must succeed and the records must pass
`maxwell audit`. `reports.py` then checks every bill, file and log that users can see.

Every third seed also runs `spending.py`, in which keys at every node and jobs spend as fast as they
can through a takeover and a return. Each limit is checked against the provider's invoice at every
call, also after it has been lowered or revoked. `--story spending` runs only that scenario.

Each seed then runs a few of the `stories`, which draw their parameters but expect exact results.
Add one for each new promise of the manual. `--stories N` sets their number; CI runs one per seed.

A scenario runs under the same invariants, and prints its trace if it fails:

    @simulated
    async def test_job_survives_its_node(world):
        a, b = await world.cluster("a", "b")
        job = await world.submit(a, "job", Script((Compute(3),)), restart="lost")
        (await world.running(job)).node.destroy()
        assert (await world.wait(job, via=b)).exit_code == 0

A job's options are the keys of a `[[process]]` table, and its name selects its script; see
`jobs.py`. `Node` and `world.nats` have a method for each fault, and `steps.py` has shared steps.
The nodes share one signing key, version and memory size. A scenario ends by killing its jobs and
waiting for all refunds, so assert a prompt refund yourself.

To keep seeds reproducible, `engine`, `daemon` and `cluster` take time only from the node's `Clock`,
which Ruff enforces, and reach the machine through `JobRuntime`, `DaemonHost` and `MemberHost`. Do
not let the order of a set of objects decide anything. If you use a new feature of NATS, add it to
`test_nats_contract.py`, which runs against both the simulated server and a real one.
"""
