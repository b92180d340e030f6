/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Limits the number of CPUs on which a job runs at once. A CPU holds one of the job's cores while
 * it runs a slice that the job has won. */
#pragma once
#include "maps.h"

INLINE bool has_free_core(struct demand *demand)
{
    return READ_ONCE(demand->held_cores) < demand->cores;
}

/* Asks for a refresh of the job on `cpu` when the job reaches or leaves its limit. */
INLINE void watch_job(struct demand *demand, u32 cpu)
{
    if (!(READ_ONCE(demand->watchers) >> (cpu & 63) & 1))
        __sync_fetch_and_or(&demand->watchers, 1ull << (cpu & 63));
}

GLOBAL int notify_cpu(u32 cpu, u32 slot)
{
    struct core *core = core_of(cpu);
    if (!core)
        return 0;
    slot_set_add(&core->changed, slot);
    scx_bpf_kick_cpu(cpu, SCX_KICK_IDLE);
    return 0;
}

GLOBAL int notify_watchers(u32 slot)
{
    struct demand *demand = demand_at(slot);
    u32 cpu;
    if (!demand || !READ_ONCE(demand->watchers))
        return 0;
    u64 watchers = __sync_lock_test_and_set(&demand->watchers, 0);
    FOR_RANGE(cpu, settings.cpu_count) {
        if (watchers >> (cpu & 63) & 1)
            notify_cpu(cpu, slot);
    }
    return 0;
}

INLINE void release_core(struct core *core)
{
    u32 slot = core->held_job;
    struct demand *demand = slot ? demand_at(slot) : 0;
    struct job *job = slot ? job_at(slot) : 0;
    core->held_job = SYSTEM;
    if (demand && job && __sync_fetch_and_add(&demand->held_cores, -1) >= demand->cores &&
        READ_ONCE(job->queued_tasks))
        notify_watchers(slot);
}

/* Takes one of a job's cores for this CPU. Returns false if other CPUs hold them all. */
GLOBAL u32 hold_core(struct core *core, u32 slot)
{
    struct demand *demand = demand_at(slot);
    struct job *job = job_at(slot);
    if (!core || !demand || !job)
        return false;
    if (core->held_job == slot)
        return true;
    s64 held = READ_ONCE(demand->held_cores);
    if (held >= demand->cores)
        return false;
    held = __sync_fetch_and_add(&demand->held_cores, 1);
    release_core(core);
    core->held_job = slot;
    if (held >= demand->cores) {
        release_core(core);
        return false;
    }
    demand->last_cpu = core->cpu;
    if (held + 1 == demand->cores && READ_ONCE(job->queued_tasks) > 1)
        notify_watchers(slot);
    return true;
}
