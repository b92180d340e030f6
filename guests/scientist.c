/* scientist: finds primes by trial division and submits each in decimal with maxwell_report. The
 * host verifies each prime and pays the reward.
 *
 * Usage: scientist FROM TO [COUNT_MAX]
 *   Searches FROM <= n < TO in increasing order. Stops early after COUNT_MAX primes or when no
 *   funded reward remains.
 *
 * Trial division gives each prime a predictable cost of about sqrt(n) / 3 divisions (near 2e12,
 * about 1 ms of CPU time or a few millijoules). The host's Miller-Rabin check takes
 * microseconds.
 *
 * Exit codes: 0 success, 1 no primes found, 2 usage error. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "maxwell.h"

/* Upper limit on n, so that d * d does not overflow 64 bits. */
#define N_MAX UINT64_C(0xFFFFFFFE00000001)

static int is_prime(uint64_t n) {
    if (n < 4) return n >= 2;
    if (n % 2 == 0 || n % 3 == 0) return 0;
    /* Divisors of the form 6k - 1 and 6k + 1. */
    for (uint64_t d = 5; d * d <= n; d += 6) {
        if (n % d == 0 || n % (d + 2) == 0) return 0;
    }
    return 1;
}

static int parse(const char *text, uint64_t *value) {
    char *end = NULL;
    if (text[0] < '0' || text[0] > '9') return 0;
    *value = strtoull(text, &end, 10);
    return *end == '\0' && *value < N_MAX;
}

int main(int argc, char **argv) {
    uint64_t from = 0, to = 0, count_max = UINT64_MAX;
    if (argc < 3 || argc > 4 || !parse(argv[1], &from) || !parse(argv[2], &to) ||
        (argc == 4 && !parse(argv[3], &count_max))) {
        fprintf(stderr, "usage: scientist FROM TO [COUNT_MAX]\n");
        return 2;
    }
    uint64_t found = 0, refused = 0;
    const char *reason = "range finished";
    for (uint64_t n = from; n < to && found < count_max; n++) {
        if (!is_prime(n)) continue;
        found++;
        char line[24];
        int bytes = snprintf(line, sizeof line, "%" PRIu64, n);
        int32_t result = maxwell_report(line, (uint32_t)bytes);
        while (result == -MAXWELL_EAGAIN) {
            maxwell_sleep(1000000);
            result = maxwell_report(line, (uint32_t)bytes);
        }
        if (result == -MAXWELL_EDQUOT) {
            reason = "escrow empty";
            break;
        }
        if (result < 0) {
            /* The submission failed, so print the prime instead. */
            refused++;
            puts(line);
        }
    }
    printf("scientist: %" PRIu64 " primes, %" PRIu64 " not taken, %s\n", found, refused, reason);
    return found > 0 ? 0 : 1;
}
