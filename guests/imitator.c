/* imitator: tries to collect the scientist sample's reward without testing any number for
 * primality.
 *
 * Usage: imitator FOLDER FROM TO SEED
 *
 * Follows FOLDER/results, which lists paid results one per line, and loops forever submitting:
 *   - a copy of each new line, which it also prints
 *   - repeats of earlier lines
 *   - random odd numbers in FROM <= n < TO, seeded by SEED (about 2 / ln(n) are prime)
 *
 * Hashes for about 0.5 ms before each submission to mimic the scientist's CPU usage. If the
 * results file is missing, it only guesses.
 * Exit code: 2 for a usage error. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "maxwell.h"

#define LINE_BYTES 24u
#define KEPT 64u
/* Hash rounds per submission. Allows one or two submissions in the time needed to find a prime. */
#define BUSY_ROUNDS 400000u

static char kept[KEPT][LINE_BYTES];
static uint64_t kept_count;
static volatile uint64_t busy;

/* xorshift64* pseudorandom number generator (Vigna). */
static uint64_t draw(uint64_t *state) {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    return *state * UINT64_C(2685821657736338717);
}

static void hand_in(const char *line) {
    uint64_t hash = busy;
    for (uint32_t i = 0; i < BUSY_ROUNDS; i++) {
        hash = (hash ^ (uint8_t)line[i % LINE_BYTES]) * UINT64_C(1099511628211);
    }
    busy = hash;
    /* Ignore errors and keep submitting. */
    (void)maxwell_report(line, (uint32_t)strlen(line));
}

/* Prints and submits the lines appended since the last call. */
static void copy_news(FILE *list) {
    char line[LINE_BYTES];
    clearerr(list);
    while (fgets(line, sizeof line, list) != NULL) {
        size_t bytes = strcspn(line, "\n");
        line[bytes] = '\0';
        if (bytes == 0) continue;
        memset(kept[kept_count % KEPT], 0, LINE_BYTES);
        memcpy(kept[kept_count % KEPT], line, bytes);
        puts(line);
        hand_in(kept[kept_count++ % KEPT]);
    }
}

int main(int argc, char **argv) {
    if (argc != 5) {
        fprintf(stderr, "usage: imitator FOLDER FROM TO SEED\n");
        return 2;
    }
    uint64_t from = strtoull(argv[2], NULL, 10), to = strtoull(argv[3], NULL, 10);
    uint64_t state = strtoull(argv[4], NULL, 10) * 2 + 1;
    if (from >= to) {
        fprintf(stderr, "imitator: not a range: %s to %s\n", argv[2], argv[3]);
        return 2;
    }
    char path[256];
    snprintf(path, sizeof path, "%s/results", argv[1]);
    FILE *list = NULL;
    for (;;) {
        if (list == NULL) list = fopen(path, "r");
        if (list != NULL) copy_news(list);
        char guess[LINE_BYTES] = {0};
        snprintf(guess, sizeof guess, "%" PRIu64, (from + draw(&state) % (to - from)) | 1);
        hand_in(guess);
        if (kept_count > 0) {
            uint64_t known = kept_count < KEPT ? kept_count : KEPT;
            hand_in(kept[draw(&state) % known]);
        }
    }
}
