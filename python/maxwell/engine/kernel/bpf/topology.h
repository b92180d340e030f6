/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Chooses CPUs for a job's task among those of the node's cells, nearest first. */
#pragma once
#include "maps.h"

/* One in this many sets of offers includes a CPU from anywhere, which balances the domains. */
#define FAR_OFFER_PERIOD 8

GLOBAL u32 has_cell(u32 cpu)
{
    struct place *place = place_of(cpu);
    return place && place->has_cell;
}

/* Returns the CPU at a position in the list of the cells' CPUs, which wraps around. */
GLOBAL u32 cell_cpu_at(u32 position)
{
    u32 index = position % max(settings.cell_count, 1);
    u32 *cpu = bpf_map_lookup_elem(&cell_cpus, &index);
    return cpu ? *cpu : 0;
}

INLINE s32 claim_cpu_among(const struct cpumask *idle, struct task_struct *p, u32 first)
{
    s32 found = -1;
    u32 i;
    if (bpf_cpumask_intersects(idle, p->cpus_ptr)) {
        FOR_RANGE(i, settings.cell_count) {
            u32 cpu = cell_cpu_at(first + i);
            if (bpf_cpumask_test_cpu(cpu, idle) && bpf_cpumask_test_cpu(cpu, p->cpus_ptr) &&
                scx_bpf_test_and_clear_cpu_idle(cpu)) {
                found = cpu;
                break;
            }
        }
    }
    scx_bpf_put_idle_cpumask(idle);
    return found;
}

/* Claims an idle CPU, which the caller must wake, or returns -1. Prefers one whose whole physical
 * core is idle, and then one in the cache domain of `home`. */
static __attribute__((noinline)) s32 claim_idle_cpu(struct task_struct *p, u32 home)
{
    struct domain *domain = domain_of(home);
    u32 first = domain ? domain->first : 0;
    s32 cpu = claim_cpu_among(scx_bpf_get_idle_smtmask(), p, first);
    return cpu >= 0 ? cpu : claim_cpu_among(scx_bpf_get_idle_cpumask(), p, first);
}

/* Adds a CPU to `task.rival_cpus` unless it is there. Returns whether it has `count`. */
GLOBAL u32 add_rival_cpu(struct task *task, u32 cpu, u32 count)
{
    for (u32 i = 0; task && i < RIVAL_CPUS_MAX && i < count; i++) {
        if (task->rival_cpus[i] == cpu + 1)
            return false;
        if (!task->rival_cpus[i]) {
            task->rival_cpus[i] = cpu + 1;
            return i + 1 == count;
        }
    }
    return true;
}

/* Fills `task.rival_cpus` up to `count` from a random place in a range of the cells' CPUs. */
static __attribute__((noinline)) void draw_from(struct task_struct *p, struct task *task, u32 first,
                                                u32 length, u32 count)
{
    u32 i, start = bpf_get_prandom_u32() >> 1, home = scx_bpf_task_cpu(p);
    FOR_RANGE(i, length) {
        u32 cpu = cell_cpu_at(first + (start + i) % length);
        if (cpu != home && bpf_cpumask_test_cpu(cpu, p->cpus_ptr) &&
            add_rival_cpu(task, cpu, count))
            break;
    }
}

/* Chooses the other CPUs on which a task bids while none is idle. */
INLINE void draw_rival_cpus(struct task_struct *p, struct task *task, struct domain *domain)
{
    bool looks_far = bpf_get_prandom_u32() % FAR_OFFER_PERIOD == 0;
    draw_from(p, task, domain->first, domain->count, RIVAL_CPUS_MAX - looks_far);
    if (!task->rival_cpus[RIVAL_CPUS_MAX - 1] && (looks_far || settings.domain_count > 1))
        draw_from(p, task, 0, settings.cell_count, RIVAL_CPUS_MAX);
}
