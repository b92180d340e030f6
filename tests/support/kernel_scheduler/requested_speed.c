/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Reads the speed that the scheduler has requested for this CPU, which Linux does not publish. */
#include "linux.h"

struct scx_rq { u32 cpuperf_target; } RELOCATABLE;
struct rq { struct scx_rq scx; } RELOCATABLE;
extern const struct rq runqueues KFUNC;
static void *(*const bpf_this_cpu_ptr)(const void *variable) = (void *)154;

u32 speed;
char LICENSE[] SEC("license") = "Dual MIT/GPL";

SEC("syscall") int step(void *context __attribute__((unused)))
{
    speed = ((struct rq *)bpf_this_cpu_ptr(&runqueues))->scx.cpuperf_target;
    return 0;
}
