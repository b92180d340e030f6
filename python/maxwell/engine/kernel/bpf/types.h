/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Integer types and macros that let the auction compile both for BPF and, in tests, natively. */
#pragma once

typedef unsigned int u32;
typedef unsigned long long u64;
typedef int s32;
typedef long long s64;
typedef _Bool bool;
#define true 1
#define false 0

#define INLINE static inline __attribute__((always_inline))
/* The verifier checks a global function once, instead of on every path that calls it. In return
 * it assumes nothing about the arguments, so each function checks its pointers and indexes.
 * Linux 6.x limits calls to a depth of eight. */
#define GLOBAL __attribute__((noinline))
#define READ_ONCE(x) (*(volatile typeof(x) *)&(x))

INLINE u64 min(u64 a, u64 b) { return a < b ? a : b; }
INLINE u64 max(u64 a, u64 b) { return a > b ? a : b; }

/* Reduces an index modulo a power of two, in a way that the compiler cannot optimise away. */
INLINE u64 bounded(u64 index, u64 size)
{
    asm volatile("" : "+r"(index));
    return index & (size - 1);
}

#ifdef __bpf__
#define KFUNC __attribute__((section(".ksyms")))
struct bpf_iter_num { u64 opaque[1]; } __attribute__((aligned(8)));
extern int bpf_iter_num_new(struct bpf_iter_num *, int, int) KFUNC;
extern int *bpf_iter_num_next(struct bpf_iter_num *) KFUNC;
extern void bpf_iter_num_destroy(struct bpf_iter_num *) KFUNC;

INLINE void end_loop(struct bpf_iter_num *iterator) { bpf_iter_num_destroy(iterator); }

/* Loops `i` from 0 to `count`. The verifier does not unroll iterators. */
#define FOR_RANGE(i, count)                                                                        \
    for (struct bpf_iter_num iterator __attribute__((cleanup(end_loop))),                          \
         *unused __attribute__((unused)) = (bpf_iter_num_new(&iterator, 0, count), (void *)0);     \
         ({                                                                                        \
             int *next = bpf_iter_num_next(&iterator);                                             \
             next && (i = *next, (void)i, true);                                                   \
         });)
#else
#define FOR_RANGE(i, count) for (i = 0; i < (count); i++)
#endif
