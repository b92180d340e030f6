/* inference.h: message layouts and helpers for the inference functions in maxwell.h. Pointers
 * refer to guest memory, and all integers are little-endian. */
#ifndef MAXWELL_GUEST_INFERENCE_H
#define MAXWELL_GUEST_INFERENCE_H

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "maxwell.h"

/* Header of a maxwell_order response, followed by `input_bytes` bytes of int16_t input. */
struct inference_order {
    uint32_t number;
    uint32_t tier;
    uint32_t batch;
    uint32_t input_bytes;
    uint64_t price_credits;
    uint64_t left_ns;
    uint8_t model[32];
    uint8_t buyer_nonce[32];
};

/* Header of a maxwell_infer response, followed by the output, claim and proof. */
struct inference_answer {
    uint32_t output_bytes;
    uint32_t claim_bytes;
    uint32_t proof_bytes;
    uint32_t zero;
};

/* Buffer sizes, enough for 6,000 input values and a 160 kB proof. Both buffers incur rent. */
enum { INFERENCE_ORDER_ROOM = 12288, INFERENCE_ANSWER_ROOM = 163840 };
#define INFERENCE_WAIT_NS INT64_C(50000000)

static union {
    struct inference_order head;
    uint8_t bytes[INFERENCE_ORDER_ROOM];
} inference_order;

static union {
    struct inference_answer head;
    uint8_t bytes[INFERENCE_ANSWER_ROOM];
} inference_answer;

static const void *inference_input(void) { return inference_order.bytes + sizeof inference_order.head; }

/* Reads the next order into inference_order, waiting while all orders are assigned. Returns 0 or
 * a negated errno. -EPIPE and -EDQUOT mean that no paid orders remain. */
static int32_t inference_next(int32_t reward) {
    for (;;) {
        int32_t got = maxwell_order(reward, inference_order.bytes, sizeof inference_order.bytes);
        if (got == -MAXWELL_EAGAIN) {
            maxwell_sleep(INFERENCE_WAIT_NS);
            continue;
        }
        if (got < 0) return got;
        return (size_t)got <= sizeof inference_order.bytes ? 0 : -MAXWELL_EMSGSIZE;
    }
}

/* Parses the command line `NAME MODEL [REWARD]`. MODEL is argv[1], and REWARD is a zero-based
 * index into the process's rewards. Returns 1 on success; otherwise prints usage and returns 0. */
static int inference_arguments(int argc, char **argv, const char *name, int32_t *reward) {
    if (argc < 2 || argc > 3) {
        fprintf(stderr, "usage: %s MODEL [REWARD]\n", name);
        return 0;
    }
    *reward = argc > 2 ? atoi(argv[2]) : 0;
    return 1;
}

/* Takes the next order and returns 1. If there is none, returns 0 and sets *code to an exit
 * code: 0 if no paid orders remain, otherwise the errno. */
static int inference_has_next(int32_t reward, int *code) {
    int32_t error = inference_next(reward);
    *code = error == -MAXWELL_EPIPE || error == -MAXWELL_EDQUOT ? 0 : -error;
    return error == 0;
}

/* Runs `model` on the current order's input and binds the claim to that order. Returns the
 * length of the response in inference_answer, or a negated errno. */
static int32_t inference_run(const char *model) {
    int32_t got;
    do {
        /* Tier 1 orders fail here: the guest must compute the accumulators itself. */
        got = maxwell_infer(model, (uint32_t)strlen(model), (int32_t)inference_order.head.tier,
                            (int32_t)inference_order.head.number, inference_input(),
                            inference_order.head.input_bytes, inference_answer.bytes,
                            sizeof inference_answer.bytes);
        if (got == -MAXWELL_EAGAIN) maxwell_sleep(INFERENCE_WAIT_NS);
    } while (got == -MAXWELL_EAGAIN);
    return got > (int32_t)sizeof inference_answer.bytes ? -MAXWELL_EMSGSIZE : got;
}

/* Sleeps before a retry. -EDQUOT can be transient, because prices may fall and rewards may
 * arrive. */
static void inference_wait(void) { maxwell_sleep(INFERENCE_WAIT_NS); }

/* Submits the current order's result. Returns the credits paid, or a negated errno. */
static int64_t inference_deliver(const void *data, uint32_t length) {
    uint64_t paid = 0;
    int32_t got = maxwell_deliver((int32_t)inference_order.head.number, data, length, &paid,
                                  sizeof paid);
    return got < 0 ? got : (int64_t)paid;
}

#endif /* MAXWELL_GUEST_INFERENCE_H */
