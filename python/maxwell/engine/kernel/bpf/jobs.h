/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Enters jobs in a CPU's auction, selects winners and charges them.
 *
 * Each job has one dispatch queue. A queued task is offered to a few of the CPUs that it may run
 * on, and the job bids on every CPU that has an offer.
 */
#pragma once
#include "maps.h"

#define PPM 1000000
/* An advance is CPU time that a job receives without winning, and repays by forfeiting wins. */
#define ADVANCE_NS 200000
#define ADVANCE_NS_MIN 10000
/* A job's overdue tasks share this many full advances, so more threads gain little. */
#define ADVANCES_PER_SWEEP 8
#define DEBT_SLICES_MAX 8
#define SWEEP_NS 2000000000ull

INLINE bool is_managed(struct job *job) { return job->is_registered && job->is_managed; }
INLINE s64 unspent_cost(struct job *job) { return job->allowance - job->cost; }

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

/* --- bidding -------------------------------------------------------------------------------- */

/* Submits the bid of an account's next job, or withdraws the account if it has none. */
INLINE int submit_bid(struct core *core, u64 bidder)
{
    u32 head = account_at(core, bidder)->head;
    struct job *job = head ? job_at(head) : 0;
    if (!job)
        return auction_sleep(&core->auction, bidder);
    return auction_wake(&core->auction, bidder, job->log_rate);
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
    entry->bidder = 0;
    if (core->winner == slot)
        core->winner = SYSTEM;
    if (account->head == slot)
        account->head = entry->next == slot ? SYSTEM : entry->next;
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
    if (!core || !job)
        return 0;
    core->auction.operations++;
    u64 waiting = READ_ONCE(*waiting_at(core, slot)), bidder = job->bidder;
    if (!is_managed(job)) {
        /* The tasks must run in order to freeze or exit. They are requeued as system tasks. */
        mark_overdue(core, slot, waiting + (waiting >> 32));
        return leave_ring(core, slot);
    }
    bool can_pay = slot == core->worker_slot || unspent_cost(job) > 0;
    bool is_expired = job->expiry_ns && bpf_ktime_get_boot_ns() >= job->expiry_ns;
    if (!can_pay || is_expired || !job->bid_ppm || !(waiting || slot == core->previous_job))
        return leave_ring(core, slot);
    if (entry_at(core, slot)->bidder != bidder) {
        leave_ring(core, slot);
        join_ring(core, slot, bidder, job->account);
    }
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

/* Auctions a slice. Leaves `core.winner` unset if the win repays a debt. */
GLOBAL int decide(struct core *core, u64 cpu)
{
    if (!core)
        return 0;
    struct auction *auction = &core->auction;
    u64 bidder = auction_leader(auction), runner_up = earliest_child(auction, 0);
    struct account *account = account_at(core, bidder);
    u32 slot = account->head;
    struct job *job = job_at(slot);
    if (!job)
        return 0;
    u64 price_ppm = auction_price(auction, job->level, runner_up);
    core->price_ppm = account->price_ppm = clamp_price(job, price_ppm);
    core->decisions++;
    __sync_fetch_and_add(&job->wins, 1);
    trace_decision(core, cpu, slot, runner_up);
    auction_commit(auction);
    if (account->debt_ns >= settings.slice_ns) {
        account->debt_ns -= settings.slice_ns;
        return 0;
    }
    core->winner = slot;
    core->is_resumed = false;
    account->remaining_ns = settings.slice_ns;
    account->head = entry_at(core, slot)->next;
    return submit_bid(core, bidder);
}
