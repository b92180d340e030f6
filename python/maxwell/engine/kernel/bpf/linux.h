/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* The parts of Linux's BPF and sched_ext interfaces that the scheduler uses.
 *
 * Structures list only the fields in use. libbpf resolves them by name against the running kernel,
 * so one object file serves all supported kernels and compiling needs no system headers.
 */
#pragma once
#include "types.h"

#define SEC(name) __attribute__((section(name), used))
#define MAP_NUMBER(name, value) int (*name)[value]
#define MAP_TYPE(name, type) type *name
#define RELOCATABLE __attribute__((preserve_access_index))
#define FIELD_EXISTS(field) __builtin_preserve_field_info(field, 2)

struct kernfs_node { u64 id; } RELOCATABLE;
struct cgroup { int level; struct kernfs_node *kn; } RELOCATABLE;
struct css_set { struct cgroup *dfl_cgrp; } RELOCATABLE;
struct cpumask { unsigned long bits[1]; } RELOCATABLE;
struct sched_entity { u64 sum_exec_runtime; } RELOCATABLE;
struct sched_ext_entity { u32 flags, weight; u64 slice; } RELOCATABLE;
struct task_struct {
    unsigned int __state, flags;
    int pid, exit_code, nr_cpus_allowed;
    const struct cpumask *cpus_ptr;
    struct sched_entity se;
    struct sched_ext_entity scx;
    struct css_set *cgroups;
    struct rcu_node *rcu_blocked_node; /* only in preemptible kernels */
} RELOCATABLE;
struct scx_exit_info { const char *reason; char *msg, *dump; } RELOCATABLE;
struct bpf_timer { u64 opaque[2]; } __attribute__((aligned(8)));

typedef void (*operation)(void);
struct sched_ext_ops {
    operation select_cpu, enqueue, dispatch, running, stopping, quiescent, yield;
    operation init_task, init, exit;
    u64 flags;
    u32 timeout_ms;
    char name[128];
};

#define BPF_MAP_TYPE_HASH 1
#define BPF_MAP_TYPE_ARRAY 2
#define BPF_MAP_TYPE_TASK_STORAGE 29
#define BPF_F_NO_PREALLOC 1
#define BPF_F_MMAPABLE (1 << 10)
#define BPF_LOCAL_STORAGE_GET_F_CREATE 1
#define CLOCK_MONOTONIC 1
#define ENOMEM 12
#define EBUSY 16
#define TASK_UNINTERRUPTIBLE 2
#define PF_EXITING 4
#define EXIT_SIGNAL_MASK 0x7f
#define SCX_TASK_QUEUED 1
#define SCX_OPS_ENQ_LAST 2
#define SCX_OPS_ENQ_EXITING 4
#define SCX_WAKE_SYNC 16
#define SCX_ENQ_WAKEUP 1
#define SCX_DEQ_SLEEP 1
#define SCX_KICK_IDLE 1
#define SCX_KICK_PREEMPT 2
#define SCX_CPUPERF_ONE 1024
#define SCX_DSQ_LOCAL (1ull << 63 | 2)

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static u32 (*const bpf_get_prandom_u32)(void) = (void *)7;
static u32 (*const bpf_get_smp_processor_id)(void) = (void *)8;
static long (*const bpf_probe_read_kernel_str)(void *to, u32 size, const void *from) = (void *)115;
static u64 (*const bpf_ktime_get_boot_ns)(void) = (void *)125;
static void *(*const bpf_task_storage_get)(void *map, struct task_struct *, void *initial,
                                           u64 flags) = (void *)156;
static struct task_struct *(*const bpf_get_current_task_btf)(void) = (void *)158;
static long (*const bpf_timer_init)(struct bpf_timer *, void *map, u64 clock) = (void *)169;
static long (*const bpf_timer_set_callback)(struct bpf_timer *, void *callback) = (void *)170;
static long (*const bpf_timer_start)(struct bpf_timer *, u64 ns, u64 flags) = (void *)171;

extern struct cgroup *bpf_cgroup_ancestor(struct cgroup *, int level) KFUNC;
extern void bpf_cgroup_release(struct cgroup *) KFUNC;
extern bool bpf_cpumask_intersects(const struct cpumask *, const struct cpumask *) KFUNC;
extern bool bpf_cpumask_test_cpu(u32 cpu, const struct cpumask *) KFUNC;
extern u32 scx_bpf_cpuperf_cur(s32 cpu) KFUNC;
extern void scx_bpf_cpuperf_set(s32 cpu, u32 performance) KFUNC;
extern s32 scx_bpf_create_dsq(u64 queue, s32 node) KFUNC;
extern const struct cpumask *scx_bpf_get_idle_cpumask(void) KFUNC;
extern const struct cpumask *scx_bpf_get_idle_smtmask(void) KFUNC;
extern void scx_bpf_put_idle_cpumask(const struct cpumask *) KFUNC;
extern bool scx_bpf_test_and_clear_cpu_idle(s32 cpu) KFUNC;
extern void scx_bpf_kick_cpu(s32 cpu, u64 flags) KFUNC;
extern s32 scx_bpf_pick_idle_cpu(const struct cpumask *, u64 flags) KFUNC;
extern s32 scx_bpf_select_cpu_dfl(struct task_struct *, s32 previous, u64 flags,
                                  bool *is_idle) KFUNC;
extern s32 scx_bpf_task_cpu(const struct task_struct *) KFUNC;

/* Linux is replacing three functions, so each is declared in both forms. libbpf sets a missing one
 * to null, and drops the last `___suffix` of a name before it looks the name up. */
#define OPTIONAL_KFUNC KFUNC __attribute__((weak))

struct scx_bpf_dsq_insert_vtime_args { u64 dsq_id, slice, vtime, enq_flags; };

extern void scx_bpf_dsq_insert(struct task_struct *, u64 queue, u64 slice,
                               u64 flags) OPTIONAL_KFUNC;
extern bool scx_bpf_dsq_insert___v2___new(struct task_struct *, u64 queue, u64 slice,
                                          u64 flags) OPTIONAL_KFUNC;
extern void scx_bpf_dsq_insert_vtime(struct task_struct *, u64 queue, u64 slice, u64 vtime,
                                     u64 flags) OPTIONAL_KFUNC;
extern bool __scx_bpf_dsq_insert_vtime(struct task_struct *,
                                       struct scx_bpf_dsq_insert_vtime_args *) OPTIONAL_KFUNC;
extern bool scx_bpf_dsq_move_to_local(u64 queue) OPTIONAL_KFUNC;
extern bool scx_bpf_dsq_move_to_local___v2___new(u64 queue, u64 flags) OPTIONAL_KFUNC;

INLINE void queue_insert(struct task_struct *p, u64 queue, u64 slice, u64 flags)
{
    if (scx_bpf_dsq_insert___v2___new)
        scx_bpf_dsq_insert___v2___new(p, queue, slice, flags);
    else
        scx_bpf_dsq_insert(p, queue, slice, flags);
}

INLINE void queue_insert_by_vtime(struct task_struct *p, u64 queue, u64 slice, u64 vtime, u64 flags)
{
    struct scx_bpf_dsq_insert_vtime_args arguments = {queue, slice, vtime, flags};
    if (__scx_bpf_dsq_insert_vtime)
        __scx_bpf_dsq_insert_vtime(p, &arguments);
    else
        scx_bpf_dsq_insert_vtime(p, queue, slice, vtime, flags);
}

/* Moves the first task that may run on this CPU to its local queue. Returns false if none may. */
INLINE bool queue_take(u64 queue)
{
    if (scx_bpf_dsq_move_to_local___v2___new)
        return scx_bpf_dsq_move_to_local___v2___new(queue, 0);
    return scx_bpf_dsq_move_to_local(queue);
}
