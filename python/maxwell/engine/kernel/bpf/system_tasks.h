/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Queues the tasks that belong to no job, in order of weighted CPU time. Each CPU has a queue for
 * the tasks that are pinned to it, and each cache domain has one for the others. */
#pragma once
#include "maps.h"

INLINE u32 pinned_queue(u32 cpu) { return JOBS_MAX + 2 * cpu; }
INLINE u32 domain_queue(u32 domain) { return JOBS_MAX + 2 * domain + 1; }

/* Returns the virtual time of the queue that a task on this CPU belongs to. Each queue has its own,
 * so a task that comes from another one starts level. */
INLINE u64 *join_system_queue(struct task *task, struct core *core, bool is_pinned)
{
    struct domain *domain = is_pinned ? 0 : domain_at(core->domain);
    u64 *vtime = domain ? &domain->vtime : &core->pinned_vtime;
    u32 queue = domain ? domain_queue(core->domain) : pinned_queue(core->cpu);
    if (task->system_queue != queue)
        task->vtime = *vtime;
    task->system_queue = queue;
    return vtime;
}

/* Takes a task from this CPU's two queues in turn. */
GLOBAL u32 take_system_task(struct core *core)
{
    for (int i = 0; core && i < 2; i++) {
        core->took_pinned_task = !core->took_pinned_task;
        u32 queue = core->took_pinned_task ? pinned_queue(core->cpu) : domain_queue(core->domain);
        if (queue_take(queue))
            return true;
    }
    return false;
}

/* Takes a task from another cache domain, for a CPU that would otherwise be idle. */
GLOBAL u32 steal_system_task(u32 own_domain)
{
    u32 i, count = settings.domain_count;
    FOR_RANGE(i, count - 1) {
        if (queue_take(domain_queue((own_domain + 1 + i) % count)))
            return true;
    }
    return false;
}
