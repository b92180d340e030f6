/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* The scheduler's state. crates/kernel/src/bpf_maps.rs accesses shared fields by word offset. */
#pragma once
#include "auction.h"
#include "linux.h"

/* Slot 0 stands for system tasks. A slot is also the ID of its job's dispatch queue. */
#define JOBS_MAX BIDDERS_MAX
#define SYSTEM 0
#define DUMP_BYTES 32768
#define WORD_OFFSET(type, field) (__builtin_offsetof(struct type, field) / 8)

struct settings {
    /* Written by the loader. */
    u64 cpu_count, slice_ns, trace_capacity;
    u64 slots_end;  /* no job has had this slot or a higher one */
    u64 generation; /* incremented whenever `cgroup_slots` changes */
    /* Written by this program. */
    u64 is_ejected, trace_length;
    char exit_reason[128], exit_message[128];
    struct tables tables;
    u32 cell_count, domain_count;
    u32 bidding_cpus[BIDDERS_MAX]; /* the number of CPUs on which each account bids */
};
_Static_assert(WORD_OFFSET(settings, tables) == 39, "see bpf_maps.rs");

/* A cgroup with its descendants, or the thread of a cell. Costs are ns times price_ppm / 10^6. */
struct job {
    /* Written by the loader. */
    u64 is_registered, bidder, account;
    /* Written by the job's cell. */
    u64 is_managed; /* otherwise the job's tasks are system tasks */
    u64 bid_ppm;    /* zero if below the floor */
    u64 floor_ppm, level, log_rate;
    u64 allowance; /* the job runs while its cumulative cost is lower */
    /* Written by this program. `cost` is consistent with `used_ns` if `pending_ns` equals it. */
    u64 pending_ns, cost, used_ns, wins, queued_tasks;
    /* Written by the job's cell: when its cluster lease ends on CLOCK_BOOTTIME, or zero. */
    u64 expiry_ns;
    u64 unused;
};
_Static_assert(sizeof(struct job) == 16 * 8, "see bpf_maps.rs");

/* A job's use of the whole machine. The loader writes `cores` and clears the rest. */
struct demand {
    s64 cores, held_cores;
    u64 watchers;   /* bit i stands for the CPUs whose number is i modulo 64 */
    s64 saved_wins; /* slices won on CPUs where the job could not run, because it ran elsewhere */
    u64 saved_price_ppm;
    u32 last_cpu;     /* the last one to hold a core */
    u32 cpus_allowed; /* of the last task that was queued */
    u64 unused[2];
};

/* A set of slots that any CPU, or user space, may add to. */
struct slot_set {
    u64 summary; /* bit i is set after words[i] becomes nonzero */
    u64 words[JOBS_MAX / 64];
};

/* A CPU's place in the machine, written by the loader. */
struct place { u32 domain, node, has_cell; };

/* The CPUs that share a last-level cache. */
struct domain {
    u32 first, count; /* its range of `cell_cpus`, written by the loader */
    u64 vtime;
    struct slot_set backlog; /* jobs that may have a task for any idle CPU */
};

/* A job's state on one CPU. Jobs that are eligible to run form one ring per bidder. */
struct ring_entry {
    u32 bidder; /* zero while not in a ring */
    u32 previous, next;
    u32 is_contender; /* the job could run here now; otherwise it only saves its wins */
    u32 overdue_tasks, advance_ns;
};

/* An account's state on one CPU, apart from its clock. */
struct account {
    u32 head;    /* the job that bids for the account and runs when it wins */
    u32 debt_ns; /* CPU time received in advance of wins */
    u32 contenders;
    u64 price_ppm;
    s64 remaining_ns; /* of the last slice that it won */
};

#define DISPLACED_MAX 16

enum turn { TURN_SYSTEM, TURN_WON, TURN_ADVANCE };

/* `auction` and the fields after `standing` are written only under this CPU's run-queue lock. */
struct core {
    u64 worker_pid, worker_slot; /* the cell pinned to this CPU, written by that cell */
    u64 running_winner;          /* the job whose won slice is running now */
    u64 price_ppm;               /* of the current or last slice */
    u64 decisions;
    struct slot_set changed; /* jobs whose eligibility or bid may have changed */
    /* Queued tasks of each job that are offered to this CPU, in two 32-bit counters: one for even
     * and one for odd sweep periods. */
    u64 waiting[JOBS_MAX];
    struct auction auction;
    u32 standing[JOBS_MAX]; /* runnable tasks of each job that bid here even while they run */

    u32 cpu, domain, has_cell;
    u32 contenders;
    u32 held_job;     /* the job whose core limit this CPU counts towards */
    u32 stopped_job;  /* the job that held it until a task stopped, up to the next dispatch */
    u32 invited_job;  /* a job that bids in this dispatch without an offer */
    u32 winner;       /* the job that holds the current slice */
    u32 previous_job; /* the job of the descheduled task, while it is still runnable */
    u32 turn, advance_ns, has_pending_advance, sweep_count;
    u32 has_urgent_waker; /* a waking job has asked for an auction ahead of system tasks */
    u32 is_urgent_turn;
    u32 needs_auction; /* a waking job has outbid the winner, whose saved wins must wait */
    u32 took_pinned_task;
    u32 is_idle;    /* nothing has been run or queued locally since a dispatch found no task */
    u32 is_resumed; /* the current slice was set aside earlier */
    /* A stack of the winners that waking jobs have displaced. They resume before any auction. */
    u32 displaced_count, displaced[DISPLACED_MAX];
    s64 system_ns;        /* how far system tasks are ahead of jobs */
    s64 urgent_credit_ns; /* earned while system tasks run, and spent by urgent turns */
    s64 urgent_need_ns;   /* the credit that the urgent waker requires */
    u64 pinned_vtime;
    u64 deadline_ns, next_sweep_ns, next_worker_turn_ns;
    u64 load_start_ns, busy_ns; /* the window of the next report to the frequency governor */
    struct slot_set overdue;
    struct ring_entry entries[JOBS_MAX];
    struct account accounts[BIDDERS_MAX];
};
_Static_assert(WORD_OFFSET(core, waiting) == 70, "see bpf_maps.rs");
_Static_assert(WORD_OFFSET(core, auction) == 70 + JOBS_MAX, "see bpf_maps.rs");

#define OFFERS_MAX 4
#define RIVAL_CPUS_MAX (OFFERS_MAX - 1)

struct task {
    u64 cgroup_id, generation; /* the inputs for which `cgroup_slot` is cached */
    u64 charged_ns;            /* the task's total CPU time when it was last charged */
    u64 woken_ns;              /* the same when it last woke */
    u64 vtime;
    u64 deadline_ns; /* of its interrupted turn */
    u64 queued_ns;   /* when it was first queued since it last ran, or zero */
    u32 cgroup_slot, running_slot, queued_slot, standing_slot, killed_slot, system_queue;
    u32 offers[OFFERS_MAX]; /* 2 (cpu + 1) + sweep parity; zero if unused */
    u32 rival_cpus[RIVAL_CPUS_MAX]; /* cpu + 1 for each of its standing bids; zero if unused */
    u32 standing_home;              /* the CPU of its remaining standing bid */
    bool is_running, is_interrupted, is_overdue, slept_uninterruptibly;
    bool has_idle_cpu; /* `select_cpu` claimed one for the current wake-up */
};

struct decision { u64 cpu, winner, runner_up, bidders, price_ppm; };
struct timer { struct bpf_timer timer; };

struct settings settings;

/* The loader sets the length of `timers`, `trace` and the arrays that have an element per CPU. */
#define ARRAY(name, element, length, flags)                                                        \
    struct {                                                                                       \
        MAP_NUMBER(type, BPF_MAP_TYPE_ARRAY);                                                      \
        MAP_NUMBER(map_flags, flags);                                                              \
        MAP_NUMBER(max_entries, length);                                                           \
        MAP_NUMBER(key_size, sizeof(u32));                                                         \
        element;                                                                                   \
    } name SEC(".maps")

ARRAY(jobs, MAP_NUMBER(value_size, sizeof(struct job)), JOBS_MAX, BPF_F_MMAPABLE);
ARRAY(cores, MAP_NUMBER(value_size, sizeof(struct core)), 1, BPF_F_MMAPABLE);
ARRAY(trace, MAP_NUMBER(value_size, sizeof(struct decision)), 1, BPF_F_MMAPABLE);
ARRAY(demands, MAP_NUMBER(value_size, sizeof(struct demand)), JOBS_MAX, 0);
ARRAY(places, MAP_NUMBER(value_size, sizeof(struct place)), 1, 0);
ARRAY(domains, MAP_NUMBER(value_size, sizeof(struct domain)), 1, 0);
/* The CPUs that jobs may use, in order of their domains. */
ARRAY(cell_cpus, MAP_NUMBER(value_size, sizeof(u32)), 1, 0);
/* Linux's description of the run queues when it ejected the scheduler for an error. */
ARRAY(dump, MAP_NUMBER(value_size, DUMP_BYTES), 1, 0);

/* One timer per CPU, and a last one for periodic work. */
struct {
    MAP_NUMBER(type, BPF_MAP_TYPE_ARRAY);
    MAP_NUMBER(max_entries, 1);
    MAP_TYPE(key, u32);
    MAP_TYPE(value, struct timer);
} timers SEC(".maps");

struct {
    MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
    MAP_NUMBER(max_entries, JOBS_MAX);
    MAP_TYPE(key, u64);
    MAP_TYPE(value, u32);
} cgroup_slots SEC(".maps");

struct {
    MAP_NUMBER(type, BPF_MAP_TYPE_TASK_STORAGE);
    MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
    MAP_TYPE(key, int);
    MAP_TYPE(value, struct task);
} tasks SEC(".maps");

INLINE const struct tables *tables(void) { return &settings.tables; }
INLINE struct core *core_of(u32 cpu) { return bpf_map_lookup_elem(&cores, &cpu); }
INLINE struct job *job_at(u32 slot) { return bpf_map_lookup_elem(&jobs, &slot); }
INLINE struct demand *demand_at(u32 slot) { return bpf_map_lookup_elem(&demands, &slot); }
INLINE struct place *place_of(u32 cpu) { return bpf_map_lookup_elem(&places, &cpu); }
INLINE struct domain *domain_at(u32 index) { return bpf_map_lookup_elem(&domains, &index); }

INLINE struct domain *domain_of(u32 cpu)
{
    struct place *place = place_of(cpu);
    return place ? domain_at(place->domain) : 0;
}

INLINE struct task *state_of(struct task_struct *p)
{
    return bpf_task_storage_get(&tasks, p, 0, 0);
}

INLINE u64 *waiting_at(struct core *core, u64 slot)
{
    return &core->waiting[bounded(slot, JOBS_MAX)];
}

INLINE u32 *standing_at(struct core *core, u64 slot)
{
    return &core->standing[bounded(slot, JOBS_MAX)];
}

INLINE u32 *bidding_cpus_of(u64 bidder)
{
    return &settings.bidding_cpus[bounded(bidder, BIDDERS_MAX)];
}

INLINE struct ring_entry *entry_at(struct core *core, u64 slot)
{
    return &core->entries[bounded(slot, JOBS_MAX)];
}

INLINE struct account *account_at(struct core *core, u64 bidder)
{
    return &core->accounts[bounded(bidder, BIDDERS_MAX)];
}

GLOBAL int slot_set_add(struct slot_set *set, u64 slot)
{
    if (!set)
        return 0;
    u64 word = bounded(slot / 64, 64);
    __sync_fetch_and_or(&set->words[word], 1ull << (slot & 63));
    __sync_fetch_and_or(&set->summary, 1ull << word);
    return 0;
}

INLINE u64 lowest_bit(u64 bits) { return 63 - leading_zeros(bits & -bits); }

/* Removes and returns a slot; concurrent callers may get the same one. A concurrent change can make
 * it return SYSTEM although the set is not empty. */
GLOBAL u64 slot_set_take(struct slot_set *set)
{
    u64 summary = set ? READ_ONCE(set->summary) : 0;
    if (!set || !summary)
        return SYSTEM;
    u64 word = bounded(lowest_bit(summary), 64);
    __sync_fetch_and_and(&set->summary, ~(1ull << word));
    u64 bits = READ_ONCE(set->words[word]), bit = bits & -bits;
    if (__sync_fetch_and_and(&set->words[word], ~bit) & ~bit)
        __sync_fetch_and_or(&set->summary, 1ull << word);
    return bits ? 64 * word + lowest_bit(bits) : SYSTEM;
}
