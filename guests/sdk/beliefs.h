/* beliefs.h: helpers for predicting byte streams with maxwell_believe.
 *
 * Predictions are scored against a baseline (the public belief), which is an adaptive order-0
 * model. After N symbols from an alphabet of size n, the probability of symbol s is
 *     2^16 + floor((2^32 - n * 2^16) * (2 * count(s) + 1) / (2 * N + n))    in units of 1/2^32.
 * Each symbol scores log2(predicted probability / baseline probability) bits, so submitting the
 * baseline scores exactly zero. */
#ifndef MAXWELL_BELIEFS_H
#define MAXWELL_BELIEFS_H

#include <stdint.h>

#define BELIEF_SYMBOLS 256u
#define BELIEF_FLOOR (UINT64_C(1) << 16)
#define BELIEF_ONE (UINT64_C(1) << 32)

/* Baseline model state: counts of the symbols observed so far. */
struct public_belief {
    uint32_t counts[BELIEF_SYMBOLS];
    uint32_t total;
};

/* Computes the baseline probabilities for the next byte. */
static inline void public_probabilities(const struct public_belief *public,
                                        uint32_t probabilities[BELIEF_SYMBOLS]) {
    const uint64_t room = BELIEF_ONE - BELIEF_SYMBOLS * BELIEF_FLOOR;
    const uint64_t weights = 2 * (uint64_t)public->total + BELIEF_SYMBOLS;
    for (unsigned s = 0; s < BELIEF_SYMBOLS; s++) {
        /* room * weight can overflow 64 bits, so scale the quotient and remainder separately. */
        const uint64_t weight = 2 * (uint64_t)public->counts[s] + 1;
        const uint64_t whole = room / weights * weight;
        const uint64_t rest = room % weights * weight / weights;
        probabilities[s] = (uint32_t)(BELIEF_FLOOR + whole + rest);
    }
}

/* Updates the baseline model with an observed byte. */
static inline void public_see(struct public_belief *public, uint8_t symbol) {
    public->counts[symbol]++;
    public->total++;
}

/* Submits a prediction (unless `probabilities` is NULL) and reads the next byte into *symbol,
 * retrying the read while the settlement queue is full.
 *
 * Returns 1 on success, 0 at the end of the stream, or a negated errno. *belief_result receives
 * the result of maxwell_believe. If the prediction is rejected, for example for insufficient
 * funds or a missed deadline, the byte is still read and scores 0 bits. */
static inline int32_t believe_and_observe(int32_t question, const uint32_t *probabilities,
                                          uint8_t *symbol, int32_t *belief_result) {
    if (probabilities != 0) {
        *belief_result = maxwell_believe(question, probabilities, 4 * BELIEF_SYMBOLS);
    }
    int32_t read = maxwell_observe(question, symbol, 1);
    while (read == -MAXWELL_EAGAIN) {
        maxwell_sleep(5000000);
        read = maxwell_observe(question, symbol, 1);
    }
    return read;
}

#endif /* MAXWELL_BELIEFS_H */
