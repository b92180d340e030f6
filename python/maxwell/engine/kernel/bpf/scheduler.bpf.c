/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Maxwell's sched_ext scheduler; see ../__init__.py.
 *
 * Linux calls every operation except `select_cpu` with the run queue of the task's CPU locked,
 * so each CPU's auction needs no lock of its own. Moving a task from another CPU drops that lock
 * briefly, but never during a heap operation. Rebuild with `python tools/build_bpf.py`.
 */
#include "jobs.h"
#include "system_tasks.h"
#include "topology.h"

/* System tasks have priority until they are this far ahead of jobs; then the two alternate. */
#define SYSTEM_LEAD_NS 20000000
/* A waking high bidder overtakes system tasks for at most as long as they have recently run. */
#define URGENT_CREDIT_NS_MAX 8000000
/* Limits on a system task's weight, where 100 is nice 0. Wider ones could starve a task. */
#define WEIGHT_MIN 25
#define WEIGHT_MAX 400
/* A cell that is losing the auction still runs this often, to handle messages and billing. */
#define WORKER_TURN_NS 10000000
/* A slice normally ends at a scheduler tick. A timer ends it if the job can pay for less. */
#define TICK_NS_MAX 10000000
/* An advance lasts until its task has left an RCU section. In a virtual machine, many ticks can
 * pass before the task runs at all. */
#define RCU_TURN_NS_MAX 50000000
#define SWITCH_NS_MAX 50000000
#define PERIOD_NS 100000000
#define LOAD_WINDOW_NS 10000000
#define WATCHDOG_MS 30000
/* Jobs' own cgroups are at most this deep. Their descendants may be at any depth. */
#define CGROUP_LEVEL_MAX 32
#define ATTEMPTS_MAX 128

enum choice { NOTHING, MOVED_TASK, KEEP_PREVIOUS };

/* --- classification ------------------------------------------------------------------------- */

INLINE u32 lookup_cgroup(struct cgroup *cgroup)
{
    u32 i;
    FOR_RANGE(i, CGROUP_LEVEL_MAX) {
        struct cgroup *ancestor = bpf_cgroup_ancestor(cgroup, i + 1);
        if (!ancestor)
            break;
        u64 id = ancestor->kn->id;
        bpf_cgroup_release(ancestor);
        u32 *slot = bpf_map_lookup_elem(&cgroup_slots, &id);
        if (slot)
            return *slot;
    }
    return SYSTEM;
}

/* Returns the slot of the job for which a task bids, or SYSTEM. */
static __attribute__((noinline)) u32 slot_of(struct task_struct *p, struct task *task,
                                             struct core *core)
{
    struct cgroup *cgroup = p->cgroups->dfl_cgrp;
    u64 id = cgroup->kn->id, generation = READ_ONCE(settings.generation);
    if (task->cgroup_id != id || task->generation != generation) {
        task->cgroup_slot = lookup_cgroup(cgroup);
        task->cgroup_id = id;
        task->generation = generation;
    }
    u32 slot = (u64)p->pid == core->worker_pid ? core->worker_slot : task->cgroup_slot;
    struct job *job = job_at(slot);
    if (!job || !is_managed(job))
        slot = SYSTEM;
    /* A killed task must be able to free its memory, so it runs as a system task and still pays.
     * One that exits by itself keeps bidding, or short processes would exceed their job's cores. */
    bool is_killed = p->flags & PF_EXITING && p->exit_code & EXIT_SIGNAL_MASK;
    task->killed_slot = is_killed ? slot : SYSTEM;
    return task->killed_slot ? SYSTEM : slot;
}

/* --- turns ---------------------------------------------------------------------------------- */

GLOBAL int end_turn_at(struct core *core, u32 cpu, u64 deadline_ns)
{
    struct timer *timer = bpf_map_lookup_elem(&timers, &cpu);
    u64 now = bpf_ktime_get_ns();
    if (!core || !timer)
        return 0;
    core->deadline_ns = deadline_ns;
    if (deadline_ns > now)
        return bpf_timer_start(&timer->timer, deadline_ns - now, 0);
    scx_bpf_kick_cpu(cpu, SCX_KICK_PREEMPT);
    return 0;
}

INLINE void set_deadline(struct core *core, u32 cpu, u64 ns)
{
    end_turn_at(core, cpu, bpf_ktime_get_ns() + max(ns, ADVANCE_NS_MIN));
}

/* Starts billing a task that is about to run. Returns the length of its turn, in ns. */
GLOBAL u64 begin_turn(struct core *core, u32 cpu, struct task *task, u32 slot, u32 cpus_allowed)
{
    struct job *job = job_at(slot);
    struct demand *demand = demand_at(slot);
    if (!core || !task || !job || !demand)
        return settings.slice_ns;
    struct account *account = account_at(core, job->bidder);
    bool has_won = slot && slot == core->winner && account->remaining_ns > 0 &&
                   hold_core(core, slot);
    u64 advance_ns = core->advance_ns;
    core->advance_ns = core->deadline_ns = 0;
    core->running_winner = has_won ? slot : SYSTEM;
    core->is_idle = false;
    task->is_running = true;
    task->running_slot = slot;
    if (has_won) {
        core->turn = TURN_WON;
        if (core->is_resumed)
            core->price_ppm = clamp_price(job, account->price_ppm);
        u64 cost = unspent_cost(job) > 0 ? min(unspent_cost(job), ~0ull / PPM) : 0;
        /* Other CPUs may be spending the same allowance. */
        u64 affordable_ns = cost * PPM / max(core->price_ppm, 1) / max(demand->cores, 1);
        if (slot != core->worker_slot && affordable_ns < (u64)account->remaining_ns + TICK_NS_MAX)
            set_deadline(core, cpu, affordable_ns);
        return account->remaining_ns;
    }
    release_core(core);
    if (slot == SYSTEM || slot == core->worker_slot) {
        core->turn = TURN_SYSTEM;
        u64 *vtime = join_system_queue(task, core, cpus_allowed == 1);
        if (slot == SYSTEM && (s64)(task->vtime - *vtime) > 0)
            *vtime = task->vtime;
        if (slot == SYSTEM && advance_ns)
            set_deadline(core, cpu, advance_ns);
        return settings.slice_ns;
    }
    core->turn = TURN_ADVANCE;
    set_deadline(core, cpu, advance_ns ?: ADVANCE_NS);
    return ADVANCE_NS;
}

INLINE void add_debt(struct account *account, u64 ns)
{
    account->debt_ns = min(account->debt_ns + ns, DEBT_SLICES_MAX * settings.slice_ns);
}

/* Charges a job for time that it has not won, at its account's last price. */
GLOBAL int charge_advance(struct core *core, u32 slot, u64 ns)
{
    struct job *job = slot ? job_at(slot) : 0;
    if (!core || !job)
        return 0;
    struct account *account = account_at(core, job->bidder);
    charge_job(job, ns, clamp_price(job, account->price_ppm));
    add_debt(account, ns);
    return 0;
}

/* Charges a task, whose total CPU time is now `total_ns`, for its turn. */
GLOBAL int end_turn(struct core *core, struct task *task, u64 total_ns, u32 weight)
{
    if (!core || !task || !task->is_running)
        return 0;
    u64 ns = total_ns - task->charged_ns;
    u32 slot = task->running_slot;
    struct job *job = job_at(slot);
    core->busy_ns += ns;
    task->charged_ns = total_ns;
    task->is_running = false;
    core->deadline_ns = 0;
    if (!job)
        return 0;
    if (slot)
        slot_set_add(&core->changed, slot);
    if (slot && slot == core->worker_slot)
        core->next_worker_turn_ns = bpf_ktime_get_ns() + WORKER_TURN_NS;
    if (core->turn == TURN_SYSTEM) {
        if (slot == SYSTEM)
            task->vtime += ns * 100 / max(min(weight, WEIGHT_MAX), WEIGHT_MIN);
        bool has_waiting_jobs = core->contenders | core->overdue.summary;
        core->system_ns = has_waiting_jobs ? min(core->system_ns + ns, 2 * SYSTEM_LEAD_NS) : 0;
        core->urgent_credit_ns += ns;
        if (core->urgent_credit_ns > URGENT_CREDIT_NS_MAX)
            core->urgent_credit_ns = URGENT_CREDIT_NS_MAX;
        return charge_advance(core, task->killed_slot, ns);
    }
    if (core->is_urgent_turn)
        core->urgent_credit_ns -= ns;
    core->system_ns -= min(core->system_ns, ns);
    if (core->turn == TURN_ADVANCE)
        return charge_advance(core, slot, ns);
    charge_job(job, ns, core->price_ppm);
    struct account *account = account_at(core, job->bidder);
    account->remaining_ns -= ns;
    /* Otherwise a job could keep a microsecond of each slice, and run with it until a tick. */
    if (core->is_resumed && account->remaining_ns < 0)
        add_debt(account, min(-account->remaining_ns, ns));
    return 0;
}

/* Returns whether a task is still in the RCU read-side section in which it was last preempted.
 * Linux ejects the scheduler if such a section lasts for 21 s. */
INLINE bool is_blocking_rcu(struct task_struct *p)
{
    return FIELD_EXISTS(p->rcu_blocked_node) && p->rcu_blocked_node;
}

INLINE void start_running(struct task_struct *p, struct task *task, struct core *core, u32 slot)
{
    /* Linux adds the context switch to a task's time after its turn has ended, so the next turn
     * pays for that. Anything longer was spent outside this scheduler, and the cell bills it. */
    if (p->se.sum_exec_runtime - task->charged_ns > SWITCH_NS_MAX)
        task->charged_ns = p->se.sum_exec_runtime;
    p->scx.slice = begin_turn(core, scx_bpf_task_cpu(p), task, slot, p->nr_cpus_allowed);
    if (core->turn == TURN_ADVANCE && is_blocking_rcu(p))
        p->scx.slice = RCU_TURN_NS_MAX;
}

/* Tells the schedutil governor how much of the CPU's top speed its recent work needed. Without
 * this, Linux requests the top speed at all times. */
GLOBAL int report_load(struct core *core, u32 cpu, u64 now)
{
    if (!core || now - core->load_start_ns < LOAD_WINDOW_NS)
        return 0;
    u64 elapsed_ns = now - core->load_start_ns;
    /* A CPU that was hardly ever idle may need any higher speed. */
    bool is_saturated = core->busy_ns >= elapsed_ns - elapsed_ns / 8;
    u64 needed = core->busy_ns * scx_bpf_cpuperf_cur(cpu) / elapsed_ns;
    scx_bpf_cpuperf_set(cpu, is_saturated ? SCX_CPUPERF_ONE : min(needed, SCX_CPUPERF_ONE));
    core->load_start_ns = now;
    core->busy_ns = 0;
    return 0;
}

/* --- choosing the next task ----------------------------------------------------------------- */

INLINE enum choice choose_system_task(struct core *core, bool can_keep_previous)
{
    if (take_system_task(core))
        return MOVED_TASK;
    return can_keep_previous ? KEEP_PREVIOUS : NOTHING;
}

GLOBAL u32 choose_overdue_task(struct core *core)
{
    u32 i;
    if (!core)
        return NOTHING;
    FOR_RANGE(i, ATTEMPTS_MAX) {
        if (!core->overdue.summary)
            break;
        u64 slot = slot_set_take(&core->overdue);
        struct ring_entry *entry = entry_at(core, slot);
        if (!slot || !entry->overdue_tasks || !queue_take(slot))
            continue;
        if (--entry->overdue_tasks)
            slot_set_add(&core->overdue, slot);
        core->advance_ns = entry->advance_ns;
        return MOVED_TASK;
    }
    return NOTHING;
}

/* Continues the current slice with any task of its job, so that a slice is worth the same however
 * many threads share it. */
GLOBAL u32 continue_slice(struct core *core)
{
    u32 slot = core ? core->winner : SYSTEM;
    struct job *job = slot ? job_at(slot) : 0;
    if (!core || !job)
        return NOTHING;
    u32 bidder = entry_at(core, slot)->bidder;
    if (bidder && account_at(core, bidder)->remaining_ns > 0) {
        bool has_queued_task = READ_ONCE(job->queued_tasks);
        if ((has_queued_task || slot == core->previous_job) && hold_core(core, slot)) {
            if (has_queued_task && queue_take(slot))
                return MOVED_TASK;
            if (slot == core->previous_job)
                return KEEP_PREVIOUS;
        }
        /* The offered task is not in the queue yet, or another CPU has just taken the job. */
        leave_ring(core, slot);
        slot_set_add(&core->changed, slot);
    }
    core->winner = SYSTEM;
    return NOTHING;
}

GLOBAL u32 choose_winner(struct core *core, u32 cpu)
{
    u32 i, choice = continue_slice(core);
    if (!core || choice != NOTHING)
        return choice;
    FOR_RANGE(i, ATTEMPTS_MAX) {
        if (core->displaced_count) {
            core->winner = core->displaced[bounded(--core->displaced_count, DISPLACED_MAX)];
            core->is_resumed = true;
        } else if (!core->contenders) {
            break;
        } else if (!spend_saved_win(core)) {
            decide(core, cpu);
        }
        if ((choice = continue_slice(core)) != NOTHING)
            return choice;
    }
    return NOTHING;
}

/* Enters a job that has a queued task in this CPU's auction for one dispatch. */
INLINE void invite(struct core *core, u32 slot)
{
    if (core->invited_job)
        slot_set_add(&core->changed, core->invited_job);
    core->invited_job = slot;
    if (slot)
        slot_set_add(&core->changed, slot);
}

/* Finds work for a CPU that has none: a system task or a job that is waiting for other CPUs. */
INLINE u32 steal(struct core *core, u32 cpu)
{
    if (steal_system_task(core->domain)) {
        release_core(core);
        return MOVED_TASK;
    }
    u32 slot = core->has_cell ? take_from_backlog(core->domain) : SYSTEM;
    if (!slot)
        return NOTHING;
    invite(core, slot);
    refresh_changed_jobs(core);
    return choose_winner(core, cpu);
}

INLINE u32 choose(struct core *core, u32 cpu, bool is_system_task_runnable)
{
    u64 now = bpf_ktime_get_ns(), worker = core->worker_slot;
    u32 choice = NOTHING;
    report_load(core, cpu, now);
    if (now >= core->next_sweep_ns) {
        core->next_sweep_ns = now + SWEEP_NS;
        sweep(core);
    }
    refresh_changed_jobs(core);
    if (core->has_urgent_waker && core->urgent_credit_ns > core->urgent_need_ns)
        choice = choose_winner(core, cpu);
    core->has_urgent_waker = false;
    core->is_urgent_turn = choice != NOTHING;
    if (choice == NOTHING && core->system_ns < SYSTEM_LEAD_NS)
        choice = choose_system_task(core, is_system_task_runnable);
    if (choice == NOTHING && worker && now >= core->next_worker_turn_ns &&
        READ_ONCE(*waiting_at(core, worker)) && queue_take(worker))
        choice = MOVED_TASK;
    if (choice == NOTHING)
        choice = choose_overdue_task(core);
    bool is_won = core->is_urgent_turn;
    if (choice == NOTHING)
        is_won = (choice = choose_winner(core, cpu)) != NOTHING;
    if (choice == NOTHING)
        choice = choose_system_task(core, is_system_task_runnable);
    if (choice == NOTHING)
        is_won = (choice = steal(core, cpu)) != NOTHING;
    if (!is_won)
        release_core(core);
    if (choice == NOTHING && (core->changed.summary | core->overdue.summary | core->contenders))
        scx_bpf_kick_cpu(cpu, 0);
    core->is_idle = choice == NOTHING;
    return choice;
}

/* Lets a waking job use the rest of its account's last slice, ahead of the current winner. */
INLINE bool resume_slice(struct core *core, u32 cpu, u32 slot, struct account *account)
{
    if (account->remaining_ns <= 0 || core->has_urgent_waker ||
        core->displaced_count >= DISPLACED_MAX)
        return false;
    if (core->winner)
        core->displaced[bounded(core->displaced_count++, DISPLACED_MAX)] = core->winner;
    core->winner = slot;
    core->is_resumed = true;
    if (core->turn != TURN_SYSTEM)
        scx_bpf_kick_cpu(cpu, SCX_KICK_PREEMPT);
    return true;
}

/* Compares a waking job with the current winner or, between slices, the leader. A higher bid forces
 * an auction, and an equal one resumes its slice. Returns whether either happened. */
GLOBAL u32 preempt_for_waker(struct core *core, u32 cpu, u32 slot, u64 burst_ns)
{
    struct job *job = job_at(slot), *winner = core ? job_at(core->winner) : 0;
    if (!core || !job || !winner || !job->bid_ppm || unspent_cost(job) <= 0)
        return false;
    /* An account that is already waiting has lost this slice, however many threads it wakes. */
    if (account_at(core, job->bidder)->contenders)
        return false;
    bool is_leader_waiting = core->turn == TURN_SYSTEM && core->contenders;
    if (core->winner ? winner->bidder == job->bidder : !is_leader_waiting)
        return false;
    struct job *leader = job_at(account_at(core, core->auction.heap[0].bidder)->head);
    u64 rival_rate = core->winner || !leader ? winner->log_rate : leader->log_rate;
    if (job->log_rate < rival_rate)
        return false;
    if (job->log_rate == rival_rate)
        return resume_slice(core, cpu, slot, account_at(core, job->bidder));
    core->winner = SYSTEM;
    core->displaced_count = 0;
    core->needs_auction = true;
    /* A task that runs in long bursts must leave credit for those that run briefly. */
    u64 need_ns = min(2 * burst_ns, URGENT_CREDIT_NS_MAX - 1);
    core->urgent_need_ns = core->has_urgent_waker ? min(core->urgent_need_ns, need_ns) : need_ns;
    core->has_urgent_waker = true;
    if (core->turn != TURN_SYSTEM || core->urgent_credit_ns >= 0)
        scx_bpf_kick_cpu(cpu, SCX_KICK_PREEMPT);
    return true;
}

/* --- queueing ------------------------------------------------------------------------------- */

INLINE void enqueue_system_task(struct task_struct *p, struct task *task, struct core *core,
                                u64 flags, bool has_idle_cpu)
{
    s32 cpu = scx_bpf_task_cpu(p);
    /* A sleeping task accumulates at most one slice of credit. */
    u64 earliest = *join_system_queue(task, core, p->nr_cpus_allowed == 1) - settings.slice_ns;
    if ((s64)(task->vtime - earliest) < 0)
        task->vtime = earliest;
    /* Most wake-ups on a large machine find an idle CPU, and need not lock a shared queue. */
    bool has_best_cpu = has_idle_cpu || p->nr_cpus_allowed == 1;
    if (flags & SCX_ENQ_WAKEUP && has_best_cpu && core->is_idle) {
        core->is_idle = false;
        queue_insert(p, SCX_DSQ_LOCAL, settings.slice_ns, flags);
        return;
    }
    queue_insert_by_vtime(p, task->system_queue, settings.slice_ns, task->vtime, flags);
    if (flags & SCX_ENQ_WAKEUP) {
        bool preempts = core->turn == TURN_WON && core->system_ns < SYSTEM_LEAD_NS;
        scx_bpf_kick_cpu(cpu, preempts ? SCX_KICK_PREEMPT : SCX_KICK_IDLE);
    } else {
        s32 idle = scx_bpf_pick_idle_cpu(p->cpus_ptr, 0);
        scx_bpf_kick_cpu(idle >= 0 ? idle : cpu, SCX_KICK_IDLE);
    }
}

/* Returns whether only a short run of system tasks keeps a job's task from this CPU. Bidding
 * elsewhere would then make other jobs pay a premium, although there is a CPU for each. */
INLINE bool is_next_task(struct core *core, u32 slot, struct job *job)
{
    /* A task that waits behind another of its job needs a further CPU. */
    if (slot == core->held_job || offered_tasks(core, slot) > 1)
        return false;
    if (slot == core->winner && account_at(core, job->bidder)->remaining_ns > 0)
        return true;
    return core->has_cell && core->contenders == entry_at(core, slot)->is_contender &&
           core->system_ns < (s64)settings.slice_ns;
}

/* Offers a task to an idle CPU besides its own. If there is none, and the task is not the next to
 * run on its own CPU, it is offered to up to three others. */
INLINE void offer_elsewhere(struct task_struct *p, struct task *task, u32 slot, bool is_next)
{
    s32 home = scx_bpf_task_cpu(p);
    struct domain *domain = domain_of(home);
    if (!domain || !wants_cpu(slot))
        return;
    slot_set_add(&domain->backlog, slot);
    s32 idle = claim_idle_cpu(p, home);
    if (idle < 0 && is_next)
        return;
    withdraw_standing_bids(task);
    if (idle >= 0) {
        task->offers[1] = add_offer(idle, slot);
        return;
    }
    draw_rival_cpus(p, task, domain);
    task->standing_slot = slot;
    task->standing_home = home;
    count_standing_bid(home, slot, 1);
    for (int i = 0; i < RIVAL_CPUS_MAX; i++) {
        count_standing_bid(task->rival_cpus[i] - 1, slot, 1);
        task->offers[i + 1] = add_offer(task->rival_cpus[i] - 1, slot);
    }
}

/* --- operations ----------------------------------------------------------------------------- */

SEC("struct_ops/select_cpu") s32 on_select_cpu(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    struct task *task = state_of(p);
    s32 previous = args[1];
    struct core *core = core_of(previous);
    if (!task || !core)
        return previous;
    u32 slot = slot_of(p, task, core);
    struct demand *demand = slot ? demand_at(slot) : 0;
    if (demand && !has_free_core(demand)) {
        u32 cpu = demand->last_cpu;
        return cpu < settings.cpu_count && bpf_cpumask_test_cpu(cpu, p->cpus_ptr) ? cpu : previous;
    }
    /* A job does not wait for the waker to sleep, because it would bid against it until then. */
    bool is_idle = false;
    s32 cpu = scx_bpf_select_cpu_dfl(p, previous, args[2] & ~(slot ? SCX_WAKE_SYNC : 0), &is_idle);
    task->has_idle_cpu = is_idle;
    if (!slot || has_cell(cpu))
        return cpu;
    scx_bpf_kick_cpu(cpu, SCX_KICK_IDLE); /* Linux then marks it as idle again. */
    task->has_idle_cpu = false;
    return previous;
}

SEC("struct_ops/enqueue") int on_enqueue(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    u64 flags = args[1];
    u32 cpu = scx_bpf_task_cpu(p);
    struct task *task = state_of(p);
    struct core *core = core_of(cpu);
    if (!task || !core) {
        queue_insert(p, SCX_DSQ_LOCAL, settings.slice_ns, flags);
        return 0;
    }
    withdraw_offers(task);
    bool may_hold_lock = task->slept_uninterruptibly;
    bool has_idle_cpu = task->has_idle_cpu;
    task->slept_uninterruptibly = task->is_interrupted = task->has_idle_cpu = false;
    u64 burst_ns = p->se.sum_exec_runtime - task->woken_ns;
    if (flags & SCX_ENQ_WAKEUP)
        task->woken_ns += burst_ns;
    u32 slot = slot_of(p, task, core);
    struct job *job = job_at(slot);
    struct demand *demand = demand_at(slot);
    if (task->standing_slot != slot)
        withdraw_standing_bids(task);
    if (slot == SYSTEM || !job || !demand) {
        enqueue_system_task(p, task, core, flags, has_idle_cpu);
        return 0;
    }
    /* Each change of affinity or priority queues a waiting task again, which hides it from the
     * sweep but does not reset Linux's watchdog. */
    u64 now = bpf_ktime_get_ns();
    task->queued_ns = task->queued_ns ?: now;
    if (now > task->queued_ns + 2 * SWEEP_NS) {
        task->is_overdue = true;
        queue_insert(p, SCX_DSQ_LOCAL, ADVANCE_NS, flags);
        scx_bpf_kick_cpu(cpu, SCX_KICK_IDLE);
        return 0;
    }
    bool preempts = flags & SCX_ENQ_WAKEUP && has_free_core(demand) &&
                    preempt_for_waker(core, cpu, slot, burst_ns);
    /* System tasks may be waiting for a lock that was just handed to this task. */
    if (may_hold_lock && !preempts && core->winner && core->winner != slot &&
        !core->has_pending_advance && unspent_cost(job) > 0 &&
        account_at(core, job->bidder)->debt_ns < settings.slice_ns) {
        core->has_pending_advance = true;
        queue_insert(p, SCX_DSQ_LOCAL, ADVANCE_NS, flags);
        return 0;
    }
    __sync_fetch_and_add(&job->queued_tasks, 1);
    if (demand->cpus_allowed != (u32)p->nr_cpus_allowed)
        demand->cpus_allowed = p->nr_cpus_allowed;
    task->queued_slot = slot;
    task->offers[0] = add_offer(cpu, slot);
    if (!has_idle_cpu || !core->is_idle)
        offer_elsewhere(p, task, slot, preempts || is_next_task(core, slot, job));
    queue_insert(p, slot, settings.slice_ns, flags);
    return 0;
}

SEC("struct_ops/dispatch") int on_dispatch(u64 *args)
{
    u32 cpu = args[0], slot = SYSTEM;
    struct task_struct *previous = (void *)args[1];
    struct core *core = core_of(cpu);
    struct task *task = 0;
    if (!core)
        return 0;
    core->has_pending_advance = false;
    /* A task whose turn has ended is not queued until after this call, but it bids too. */
    if (previous && previous->scx.flags & SCX_TASK_QUEUED && (task = state_of(previous))) {
        end_turn(core, task, previous->se.sum_exec_runtime, previous->scx.weight);
        slot = slot_of(previous, task, core);
    }
    if (core->previous_job != slot) {
        slot_set_add(&core->changed, core->previous_job);
        slot_set_add(&core->changed, slot);
        core->previous_job = slot;
    }
    /* If a task has gone to sleep, its job's other tasks may have been waiting for its core. */
    if (wants_cpu(core->stopped_job))
        invite(core, core->stopped_job);
    core->stopped_job = SYSTEM;
    if (choose(core, cpu, task && slot == SYSTEM) == KEEP_PREVIOUS && previous && task)
        start_running(previous, task, core, slot);
    struct domain *domain = domain_at(core->domain);
    if (domain && !core->is_idle && wants_cpu(core->invited_job)) {
        slot_set_add(&domain->backlog, core->invited_job);
        s32 idle = previous ? claim_idle_cpu(previous, cpu) : -1;
        if (idle >= 0)
            scx_bpf_kick_cpu(idle, SCX_KICK_IDLE);
    }
    invite(core, SYSTEM);
    return 0;
}

SEC("struct_ops/running") int on_running(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    u32 cpu = scx_bpf_task_cpu(p);
    struct task *task = state_of(p);
    struct core *core = core_of(cpu);
    if (!task || !core)
        return 0;
    u64 slice_left_ns = p->scx.slice;
    withdraw_offers(task);
    if (task->is_overdue)
        core->advance_ns = ADVANCE_NS_MIN;
    task->is_overdue = false;
    task->queued_ns = 0;
    start_running(p, task, core, slot_of(p, task, core));
    /* Linux resumes a task without queueing it after a real-time task has run, or after a change
     * of its priority or affinity. That must not extend its turn. */
    if (task->is_interrupted) {
        p->scx.slice = min(p->scx.slice, slice_left_ns);
        if (task->deadline_ns)
            end_turn_at(core, cpu, task->deadline_ns);
    }
    return 0;
}

SEC("struct_ops/stopping") int on_stopping(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    struct task *task = state_of(p);
    struct core *core = core_of(scx_bpf_task_cpu(p));
    if (!task || !core)
        return 0;
    task->is_interrupted = task->is_running;
    task->deadline_ns = core->deadline_ns;
    /* Otherwise a dispatch has already decided which job holds this CPU. */
    if (task->is_running) {
        core->stopped_job = core->held_job;
        release_core(core);
    }
    return end_turn(core, task, p->se.sum_exec_runtime, p->scx.weight);
}

SEC("struct_ops/quiescent") int on_quiescent(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    struct task *task = state_of(p);
    if (task) {
        withdraw_offers(task);
        withdraw_standing_bids(task);
        bool sleeps = args[1] & SCX_DEQ_SLEEP;
        task->is_interrupted &= !sleeps;
        task->slept_uninterruptibly = sleeps && p->__state & TASK_UNINTERRUPTIBLE;
    }
    return 0;
}

/* Gives up the rest of the job's slice. */
SEC("struct_ops/yield") int on_yield(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    struct core *core = core_of(scx_bpf_task_cpu(p));
    struct job *job = core && core->turn == TURN_WON ? job_at(core->running_winner) : 0;
    struct task *task = state_of(p);
    if (core && job && task) {
        /* Leave only what this turn has used, which `end_turn` subtracts. */
        struct account *account = account_at(core, job->bidder);
        s64 used_ns = p->se.sum_exec_runtime - task->charged_ns;
        if (account->remaining_ns > used_ns)
            account->remaining_ns = used_ns;
    }
    p->scx.slice = 0;
    return false;
}

SEC("struct_ops.s/init_task") s32 on_init_task(u64 *args)
{
    struct task_struct *p = (void *)args[0];
    struct task *task = bpf_task_storage_get(&tasks, p, 0, BPF_LOCAL_STORAGE_GET_F_CREATE);
    if (!task)
        return -ENOMEM;
    /* The task may have run before an ejection, and under another scheduler since. */
    *task = (struct task){.charged_ns = p->se.sum_exec_runtime};
    return 0;
}

/* Wakes an idle CPU that user space has sent a change to, that is due for a sweep, or that became
 * idle just as a job was added to the backlog. */
GLOBAL int wake_if_needed(u32 cpu, u64 now)
{
    struct core *core = core_of(cpu);
    struct domain *domain = domain_of(cpu);
    if (core && domain &&
        (core->changed.summary || domain->backlog.summary || now >= core->next_sweep_ns))
        scx_bpf_kick_cpu(cpu, SCX_KICK_IDLE);
    return 0;
}

static int on_timer(void *map __attribute__((unused)), u32 *index, struct timer *timer)
{
    struct core *core = core_of(*index);
    u64 now = bpf_ktime_get_ns();
    u32 cpu;
    if (settings.is_ejected)
        return 0;
    if (core) {
        u64 deadline_ns = READ_ONCE(core->deadline_ns);
        if (!deadline_ns || now < deadline_ns)
            return 0;
        if (*index == bpf_get_smp_processor_id() && is_blocking_rcu(bpf_get_current_task_btf()))
            bpf_timer_start(&timer->timer, ADVANCE_NS, 0);
        else
            scx_bpf_kick_cpu(*index, SCX_KICK_PREEMPT);
        return 0;
    }
    FOR_RANGE(cpu, settings.cpu_count)
        wake_if_needed(cpu, now);
    bpf_timer_start(&timer->timer, PERIOD_NS, 0);
    return 0;
}

/* Forgets the tasks of a job that were queued or running when Linux ejected the scheduler. */
GLOBAL int reset_job(u32 slot)
{
    struct job *job = job_at(slot);
    struct demand *demand = demand_at(slot);
    u32 cpu;
    if (!job || !demand)
        return 0;
    job->queued_tasks = demand->held_cores = 0;
    FOR_RANGE(cpu, settings.cpu_count) {
        struct core *core = core_of(cpu);
        if (!core)
            break;
        *waiting_at(core, slot) = *standing_at(core, slot) = 0;
        leave_ring(core, slot);
    }
    return 0;
}

INLINE s32 init_cpu(u32 cpu)
{
    struct core *core = core_of(cpu);
    struct place *place = place_of(cpu);
    if (!core || !place || scx_bpf_create_dsq(pinned_queue(cpu), place->node))
        return -ENOMEM;
    core->cpu = cpu;
    core->domain = place->domain;
    core->has_cell = place->has_cell;
    core->held_job = core->previous_job = core->running_winner = SYSTEM;
    core->is_idle = false;
    settings.cell_count += place->has_cell;
    /* Domains are numbered in the order of their first CPUs. */
    if (place->domain < settings.domain_count)
        return 0;
    return scx_bpf_create_dsq(domain_queue(settings.domain_count++), place->node);
}

/* Also runs when the scheduler is attached again after an ejection. The maps then keep their
 * contents, but Linux has destroyed the queues. */
SEC("struct_ops.s/init") s32 on_init(u64 *args __attribute__((unused)))
{
    u32 i;
    settings.cell_count = settings.domain_count = 0;
    FOR_RANGE(i, JOBS_MAX) {
        if (scx_bpf_create_dsq(i, -1))
            return -ENOMEM;
    }
    FOR_RANGE(i, settings.slots_end)
        reset_job(i);
    FOR_RANGE(i, settings.cpu_count) {
        if (init_cpu(i))
            return -ENOMEM;
    }
    __sync_fetch_and_and(&settings.is_ejected, 0);
    FOR_RANGE(i, settings.cpu_count + 1) {
        u32 index = i;
        struct timer *timer = bpf_map_lookup_elem(&timers, &index);
        if (!timer)
            return -ENOMEM;
        long error = bpf_timer_init(&timer->timer, &timers, CLOCK_MONOTONIC);
        if ((error && error != -EBUSY) || bpf_timer_set_callback(&timer->timer, on_timer))
            return -ENOMEM;
        if (i == settings.cpu_count)
            bpf_timer_start(&timer->timer, PERIOD_NS, 0);
    }
    return 0;
}

SEC("struct_ops/exit") int on_exit(u64 *args)
{
    struct scx_exit_info *info = (void *)args[0];
    bpf_probe_read_kernel_str(settings.exit_reason, sizeof(settings.exit_reason), info->reason);
    bpf_probe_read_kernel_str(settings.exit_message, sizeof(settings.exit_message), info->msg);
    u32 index = 0;
    char *text = bpf_map_lookup_elem(&dump, &index);
    if (text)
        bpf_probe_read_kernel_str(text, DUMP_BYTES, info->dump);
    __sync_fetch_and_or(&settings.is_ejected, 1);
    return 0;
}

SEC(".struct_ops.link") struct sched_ext_ops maxwell = {
    .select_cpu = (operation)on_select_cpu,
    .enqueue = (operation)on_enqueue,
    .dispatch = (operation)on_dispatch,
    .running = (operation)on_running,
    .stopping = (operation)on_stopping,
    .quiescent = (operation)on_quiescent,
    .yield = (operation)on_yield,
    .init_task = (operation)on_init_task,
    .init = (operation)on_init,
    .exit = (operation)on_exit,
    /* Without these flags, Linux keeps running a job that cannot pay if nothing else is runnable,
     * and runs exiting tasks ahead of all others. */
    .flags = SCX_OPS_ENQ_LAST | SCX_OPS_ENQ_EXITING,
    .timeout_ms = WATCHDOG_MS,
    .name = "maxwell",
};

/* Linux loads a sched_ext scheduler only if its licence is compatible with the GPL. */
char LICENSE[] SEC("license") = "Dual MIT/GPL";
