/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Enters jobs in a CPU's auction, selects winners and charges them.
 *
 * Each job has one dispatch queue. A queued task is offered to a few of the CPUs that it may run
 * on, and the job bids on every CPU that has an offer. While CPUs are scarce, those bids stand
 * until the task sleeps, so that a job wins in proportion to its rate whether it runs or waits.
 */
#pragma once
#include "core_limit.h"

#define PPM 1000000
/* An advance is CPU time that a job receives without winning, and repays by forfeiting wins. */
#define ADVANCE_NS 200000
#define ADVANCE_NS_MIN 10000
/* A job's overdue tasks share this many full advances, so more threads gain little. */
#define ADVANCES_PER_SWEEP 8
#define DEBT_SLICES_MAX 8
/* A job that has saved this many wins is using all the CPU time that it can. */
#define SAVED_WINS_MAX 16
#define SWEEP_NS 2000000000ull

INLINE bool is_managed(struct job *job) { return job->is_registered && job->is_managed; }
INLINE s64 unspent_cost(struct job *job) { return job->allowance - job->cost; }

INLINE bool may_bid(struct core *core, struct job *job, u64 slot)
{
    bool can_pay = slot == core->worker_slot || unspent_cost(job) > 0;
    bool is_expired = job->expiry_ns && bpf_ktime_get_boot_ns() >= job->expiry_ns;
    return core->has_cell && is_managed(job) && can_pay && !is_expired && job->bid_ppm;
}

INLINE u64 clamp_price(struct job *job, u64 price_ppm)
{
    return max(min(price_ppm, job->bid_ppm), job->floor_ppm);
}

INLINE void charge_job(struct job *job, u64 ns, u64 price_ppm)
{
    __sync_fetch_and_add(&job->pending_ns, ns);
    __sync_fetch_and_add(&job->cost, ns * (price_ppm / PPM) + ns * (price_ppm % PPM) / PPM);
    __sync_fetch_and_add(&job->used_ns, ns);
}

/* --- offers --------------------------------------------------------------------------------- */

INLINE u64 offer_unit(u32 offer) { return offer & 1 ? 1ull << 32 : 1; }

INLINE u32 offered_tasks(struct core *core, u64 slot)
{
    u64 waiting = READ_ONCE(*waiting_at(core, slot));
    return waiting + (waiting >> 32);
}

/* Offers a queued task of a job to a CPU. Returns the value to store in `task.offers`. */
GLOBAL u32 add_offer(u32 cpu, u64 slot)
{
    struct core *core = core_of(cpu);
    if (!core)
        return 0;
    u32 offer = 2 * (cpu + 1) + (core->sweep_count & 1);
    __sync_fetch_and_add(waiting_at(core, slot), offer_unit(offer));
    slot_set_add(&core->changed, slot);
    scx_bpf_kick_cpu(cpu, SCX_KICK_IDLE);
    return offer;
}

GLOBAL int withdraw_offer(u32 offer, u64 slot)
{
    struct core *core = offer ? core_of(offer / 2 - 1) : 0;
    if (!core)
        return 0;
    __sync_fetch_and_add(waiting_at(core, slot), -offer_unit(offer));
    return slot_set_add(&core->changed, slot);
}

/* Called when a task leaves its job's queue. */
GLOBAL int withdraw_offers(struct task *task)
{
    struct job *job = task && task->queued_slot ? job_at(task->queued_slot) : 0;
    if (!task || !job)
        return 0;
    for (int i = 0; i < OFFERS_MAX; i++) {
        withdraw_offer(task->offers[i], task->queued_slot);
        task->offers[i] = 0;
    }
    __sync_fetch_and_add(&job->queued_tasks, -1);
    task->queued_slot = SYSTEM;
    return 0;
}

/* Adds `change` to the number of a job's standing bids on a CPU. */
GLOBAL int count_standing_bid(u32 cpu, u64 slot, s32 change)
{
    struct core *core = core_of(cpu);
    if (!core)
        return 0;
    __sync_fetch_and_add(standing_at(core, slot), change);
    return slot_set_add(&core->changed, slot);
}

GLOBAL int withdraw_standing_bids(struct task *task)
{
    if (!task || !task->standing_slot)
        return 0;
    for (int i = 0; i < RIVAL_CPUS_MAX; i++) {
        count_standing_bid(task->rival_cpus[i] - 1, task->standing_slot, -1);
        task->rival_cpus[i] = 0;
    }
    count_standing_bid(task->standing_home, task->standing_slot, -1);
    task->standing_slot = SYSTEM;
    return 0;
}

/* Returns whether a job has a queued task that a further CPU could run. */
GLOBAL u32 wants_cpu(u32 slot)
{
    struct job *job = slot ? job_at(slot) : 0;
    struct demand *demand = demand_at(slot);
    return job && demand && READ_ONCE(job->queued_tasks) && demand->cpus_allowed > 1 &&
           has_free_core(demand);
}

/* Returns a job that is waiting for other CPUs, from the nearest domain that has one, or SYSTEM. */
GLOBAL u32 take_from_backlog(u32 own_domain)
{
    u32 i, j, count = settings.domain_count;
    FOR_RANGE(i, count) {
        struct domain *domain = domain_at((own_domain + i) % count);
        if (!domain)
            break;
        FOR_RANGE(j, JOBS_MAX) {
            if (!READ_ONCE(domain->backlog.summary))
                break;
            u32 slot = slot_set_take(&domain->backlog);
            if (wants_cpu(slot))
                return slot;
        }
    }
    return SYSTEM;
}

/* --- bidding -------------------------------------------------------------------------------- */

/* Divides an account's rate among the CPUs on which it bids, so that more tasks gain nothing. CPUs
 * enter a bid only at their next decision, so those of one task's offers are counted in advance. */
GLOBAL u64 divided_rate(u64 log_rate, u64 bidder, u32 slot)
{
    struct demand *demand = demand_at(slot);
    u64 offers = demand ? min(min(demand->cpus_allowed, settings.cell_count), OFFERS_MAX) : 1;
    u64 cpus = max(READ_ONCE(*bidding_cpus_of(bidder)), offers);
    if (cpus <= 1)
        return log_rate;
    u64 level = LN2_Q64 >> 13; /* in the unit of `neg_ln` */
    return log_rate - min((neg_ln(1) - neg_ln(cpus) + level / 2) / level, log_rate);
}

INLINE void set_contender(struct core *core, struct ring_entry *entry, bool is_contender)
{
    u32 change = is_contender - entry->is_contender;
    entry->is_contender = is_contender;
    account_at(core, entry->bidder)->contenders += change;
    core->contenders += change;
}

/* Submits the bid of an account's next job, or withdraws the account if it has none. */
INLINE int submit_bid(struct core *core, u64 bidder)
{
    u32 head = account_at(core, bidder)->head;
    struct job *job = head ? job_at(head) : 0;
    if (!job)
        return auction_sleep(&core->auction, bidder);
    return auction_wake(&core->auction, bidder, divided_rate(job->log_rate, bidder, head));
}

GLOBAL int leave_ring(struct core *core, u64 slot)
{
    if (!core)
        return 0;
    struct ring_entry *entry = entry_at(core, slot);
    u32 bidder = entry->bidder;
    if (!bidder)
        return 0;
    struct account *account = account_at(core, bidder);
    entry_at(core, entry->previous)->next = entry->next;
    entry_at(core, entry->next)->previous = entry->previous;
    set_contender(core, entry, false);
    entry->bidder = 0;
    if (core->winner == slot)
        core->winner = SYSTEM;
    if (account->head == slot)
        account->head = entry->next == slot ? SYSTEM : entry->next;
    if (!account->head)
        __sync_fetch_and_add(bidding_cpus_of(bidder), -1);
    return submit_bid(core, bidder);
}

GLOBAL int join_ring(struct core *core, u64 slot, u64 bidder, u64 account_id)
{
    if (!core)
        return 0;
    struct ring_entry *entry = entry_at(core, slot);
    struct account *account = account_at(core, bidder);
    entry->bidder = bidder;
    if (account->head) {
        struct ring_entry *head = entry_at(core, account->head);
        entry->next = account->head;
        entry->previous = head->previous;
        entry_at(core, head->previous)->next = slot;
        head->previous = slot;
        return 0;
    }
    struct bidder *clock = bidder_at(&core->auction, bidder);
    if (!clock->wins || clock->account != account_id) {
        /* Number the draws so that an account that returns never repeats one. */
        auction_draw(&core->auction, bidder, account_id, (core->decisions << 32) + 1);
        *account = (struct account){};
    }
    account->head = entry->previous = entry->next = slot;
    __sync_fetch_and_add(bidding_cpus_of(bidder), 1);
    return 0;
}

/* Schedules advances for the first `count` tasks in a job's queue. */
GLOBAL int mark_overdue(struct core *core, u64 slot, u32 count)
{
    if (!core || !count)
        return 0;
    struct ring_entry *entry = entry_at(core, slot);
    entry->overdue_tasks = count;
    entry->advance_ns = max(ADVANCES_PER_SWEEP * ADVANCE_NS / max(count, ADVANCES_PER_SWEEP),
                            ADVANCE_NS_MIN);
    return slot_set_add(&core->overdue, slot);
}

/* Brings a job's place in the auction up to date. */
GLOBAL int refresh_job(struct core *core, u64 slot)
{
    struct job *job = slot ? job_at(slot) : 0;
    struct demand *demand = demand_at(slot);
    if (!core || !job || !demand)
        return 0;
    core->auction.operations++;
    u64 waiting = READ_ONCE(*waiting_at(core, slot)), bidder = job->bidder;
    if (!is_managed(job)) {
        /* The tasks must run in order to freeze or exit. They are requeued as system tasks. */
        mark_overdue(core, slot, offered_tasks(core, slot));
        return leave_ring(core, slot);
    }
    bool has_task = waiting || slot == core->previous_job || slot == core->invited_job;
    if (!(has_task || READ_ONCE(*standing_at(core, slot))) || !may_bid(core, job, slot))
        return leave_ring(core, slot);
    if (entry_at(core, slot)->bidder != bidder) {
        leave_ring(core, slot);
        join_ring(core, slot, bidder, job->account);
    }
    if (waiting)
        watch_job(demand, core->cpu);
    bool has_core = slot == core->held_job || has_free_core(demand);
    set_contender(core, entry_at(core, slot), has_task && has_core);
    return submit_bid(core, bidder);
}

GLOBAL int refresh_changed_jobs(struct core *core)
{
    u32 i;
    if (!core)
        return 0;
    FOR_RANGE(i, JOBS_MAX) {
        if (!READ_ONCE(core->changed.summary))
            break;
        refresh_job(core, slot_set_take(&core->changed));
    }
    return 0;
}

/* Finds tasks that have waited for a whole sweep period. Linux ejects a scheduler that leaves a
 * task waiting for too long, and the task may hold a kernel lock. */
GLOBAL int sweep(struct core *core)
{
    u32 slot;
    if (!core)
        return 0;
    core->sweep_count++;
    FOR_RANGE(slot, settings.slots_end) {
        u64 waiting = READ_ONCE(*waiting_at(core, slot));
        mark_overdue(core, slot, core->sweep_count & 1 ? waiting >> 32 : waiting);
        core->auction.operations++;
    }
    return 0;
}

/* --- decisions ------------------------------------------------------------------------------ */

GLOBAL int trace_decision(struct core *core, u64 cpu, u64 winner, u64 runner_up)
{
    if (!core || settings.trace_length >= settings.trace_capacity)
        return 0;
    u32 index = __sync_fetch_and_add(&settings.trace_length, 1);
    struct decision *decision = bpf_map_lookup_elem(&trace, &index);
    struct auction *auction = &core->auction;
    if (!decision)
        return 0;
    u64 second = account_at(core, node_at(auction, runner_up)->bidder)->head;
    *decision = (struct decision){cpu, winner, runner_up < auction->racing ? second : SYSTEM,
                                  auction->racing, core->price_ppm};
    return 0;
}

INLINE void begin_slice(struct core *core, u32 slot, struct account *account, u64 price_ppm)
{
    core->winner = slot;
    core->is_resumed = false;
    core->price_ppm = account->price_ppm = price_ppm;
    account->remaining_ns = settings.slice_ns;
}

/* Gives the job that has just run a slice that it won on another CPU, if it has a rival here. */
GLOBAL u32 spend_saved_win(struct core *core)
{
    u32 slot = core ? core->previous_job : SYSTEM;
    struct demand *demand = slot ? demand_at(slot) : 0;
    struct job *job = job_at(slot);
    if (!core || !demand || !job || core->needs_auction || core->contenders < 2 ||
        !entry_at(core, slot)->is_contender || READ_ONCE(demand->saved_wins) <= 0)
        return false;
    __sync_fetch_and_add(&demand->saved_wins, -1);
    notify_watchers(slot);
    struct account *account = account_at(core, job->bidder);
    begin_slice(core, slot, account, clamp_price(job, demand->saved_price_ppm));
    return true;
}

/* Returns whether a task that could use a CPU must wait, whichever job wins this one. */
INLINE bool is_oversubscribed(struct core *core)
{
    u32 slot = core->previous_job;
    return core->contenders > 1 || (slot && offered_tasks(core, slot) && wants_cpu(slot));
}

/* Auctions a slice. Leaves `core.winner` unset if the win repays a debt or is saved. */
GLOBAL int decide(struct core *core, u64 cpu)
{
    if (!core)
        return 0;
    struct auction *auction = &core->auction;
    u64 bidder = auction_leader(auction), runner_up = earliest_child(auction, 0);
    struct account *account = account_at(core, bidder);
    u32 slot = account->head;
    struct job *job = job_at(slot);
    struct demand *demand = demand_at(slot);
    if (!job || !demand)
        return 0;
    bool is_contender = entry_at(core, slot)->is_contender;
    bool may_save_win = READ_ONCE(demand->saved_wins) < SAVED_WINS_MAX;
    if (!is_contender && !(may_save_win && is_oversubscribed(core) && may_bid(core, job, slot))) {
        watch_job(demand, cpu);
        leave_ring(core, slot);
        /* The job may have left its limit before this CPU began to watch it. */
        if (READ_ONCE(*waiting_at(core, slot)) && has_free_core(demand))
            slot_set_add(&core->changed, slot);
        return 0;
    }
    /* There is no premium unless the win keeps another account waiting. */
    bool is_contested = core->contenders > account->contenders;
    u64 price_ppm = is_contested ? auction_price(auction, job->level, runner_up) : 0;
    core->price_ppm = account->price_ppm = clamp_price(job, price_ppm);
    core->decisions++;
    __sync_fetch_and_add(&job->wins, 1);
    trace_decision(core, cpu, slot, runner_up);
    auction_commit(auction);
    if (account->debt_ns >= settings.slice_ns) {
        account->debt_ns -= settings.slice_ns;
        return 0;
    }
    if (is_contender || wants_cpu(slot)) {
        core->needs_auction = false;
        begin_slice(core, slot, account, core->price_ppm);
    } else {
        demand->saved_price_ppm = core->price_ppm;
        __sync_fetch_and_add(&demand->saved_wins, 1);
    }
    account->head = entry_at(core, slot)->next;
    return submit_bid(core, bidder);
}
