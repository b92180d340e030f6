/* learner: earns prediction rewards on a byte stream. Predicts each byte by logistic mixing of
 * five context models (orders 0 to 4), and submits the distribution before reading the byte.
 *
 * A byte is modelled as eight decisions in a binary tree. Each model stores a probability per
 * context and tree node. The mixed probability is squash(sum of weight * stretch(p)), with
 * weights learnt online, as in PAQ (M. Mahoney, "Adaptive weighing of context models for
 * lossless data compression", 2005). Unlike a compressor, the learner evaluates all 255 nodes,
 * because the reward requires a full distribution.
 *
 * Usage: learner [QUESTION]
 * Exit codes: 0 end of stream or insufficient funds, 1 failed to read the stream, 3 out of
 * memory. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

#include "maxwell.h"
#include "beliefs.h"

#define MODELS 5
#define NODES 256
/* Hash buckets per higher-order model. 4,096 contexts use 4 MiB. */
#define CONTEXTS_LOG2 12
#define CONTEXTS (1 << CONTEXTS_LOG2)
#define STRETCHES 4096
#define RATE 0.015f
#define CLAMP 8.0f
/* Entries in squash_table per unit of input. */
#define SQUASH_STEPS 256
#define SQUASHES (2 * 8 * SQUASH_STEPS)

/* An all-zero node is untrained, so unused model memory incurs no erasure tax. */
struct node {
    int16_t lean; /* P(bit = 1) - 0.5, in units of 1/2^16. */
    uint16_t seen;
};

static struct node *models[MODELS];
static float stretch_table[STRETCHES];
static float squash_table[SQUASHES];
static float weights[NODES][MODELS];
static float mixed[NODES];
static struct node *context[MODELS];
static uint32_t probabilities[BELIEF_SYMBOLS];

/* Initialises the tables and allocates the models (12 MiB). Returns 0 if allocation fails. */
static int prepare(void) {
    for (int i = 0; i < STRETCHES; i++) {
        const float p = ((float)i + 0.5f) / STRETCHES;
        stretch_table[i] = logf(p / (1.0f - p));
    }
    for (int i = 0; i < SQUASHES; i++) {
        squash_table[i] = 1.0f / (1.0f + expf(CLAMP - ((float)i + 0.5f) / SQUASH_STEPS));
    }
    for (int m = 0; m < MODELS; m++) {
        const size_t contexts = m == 0 ? 1 : m == 1 ? 256 : CONTEXTS;
        models[m] = calloc(contexts * NODES, sizeof(struct node));
        if (models[m] == 0) return 0;
    }
    for (int n = 0; n < NODES; n++) {
        for (int m = 0; m < MODELS; m++) weights[n][m] = 0.3f;
    }
    return 1;
}

static uint32_t hash(uint32_t bytes, uint32_t order) {
    return (bytes * UINT32_C(2654435761) + order * UINT32_C(0x9E3779B1)) >> (32 - CONTEXTS_LOG2);
}

/* Returns stretch(p) for a node, or 0 if the node is untrained. */
static float opinion(const struct node *node) {
    return node->seen == 0 ? 0.0f : stretch_table[(node->lean + 32768) >> 4];
}

static float mix(int n) {
    float sum = 0.0f;
    for (int m = 0; m < MODELS; m++) sum += weights[n][m] * opinion(&context[m][n]);
    const int step = (int)((sum + CLAMP) * SQUASH_STEPS);
    return squash_table[step < 0 ? 0 : step >= SQUASHES ? SQUASHES - 1 : step];
}

/* Computes the distribution of the next byte from the previous four bytes. */
static void predict(uint32_t last) {
    context[0] = models[0];
    context[1] = models[1] + (last & 0xFF) * NODES;
    for (uint32_t m = 2; m < MODELS; m++) {
        context[m] = models[m] + hash(last & (UINT32_MAX >> (32 - 8 * m)), m) * NODES;
    }
    static uint64_t mass[2 * NODES];
    mass[1] = BELIEF_ONE;
    for (int n = 1; n < NODES; n++) {
        const uint64_t whole = mass[n];
        /* Save energy by not mixing subtrees with negligible probability. */
        mixed[n] = whole >> 12 ? mix(n) : 0.5f;
        const uint64_t ones = (whole * (uint64_t)(mixed[n] * 65536.0f)) >> 16;
        mass[2 * n + 1] = ones;
        mass[2 * n] = whole - ones;
    }
    for (unsigned s = 0; s < BELIEF_SYMBOLS; s++) {
        probabilities[s] = mass[NODES + s] > UINT32_MAX ? UINT32_MAX : (uint32_t)mass[NODES + s];
    }
}

static void learn(uint8_t symbol) {
    int n = 1;
    for (int bit = 7; bit >= 0; bit--) {
        const int one = symbol >> bit & 1;
        const float error = (float)one - mix(n);
        for (int m = 0; m < MODELS; m++) {
            struct node *node = &context[m][n];
            weights[n][m] += RATE * error * opinion(node);
            /* The learning rate decays as 1 / (seen + 1.5). */
            const int target = one ? 32767 : -32768;
            node->lean = (int16_t)(node->lean + (target - node->lean) * 2 / (2 * node->seen + 3));
            if (node->seen < 127) node->seen++;
        }
        n = 2 * n + one;
    }
}

int main(int argc, char **argv) {
    const int32_t question = argc > 1 ? atoi(argv[1]) : 0;
    if (!prepare()) return 3;
    uint32_t last = 0, symbols = 0;
    for (;;) {
        uint8_t symbol = 0;
        int32_t fixed = 0;
        predict(last);
        const int32_t read = believe_and_observe(question, probabilities, &symbol, &fixed);
        if (read <= 0 || fixed == -MAXWELL_EDQUOT) {
            printf("learner: %u symbols, last answers %d and %d\n", symbols, fixed, read);
            return read < 0 ? 1 : 0;
        }
        learn(symbol);
        last = last << 8 | symbol;
        symbols++;
    }
}
