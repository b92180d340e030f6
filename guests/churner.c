/* churner: sorts batches of records into buckets, allocating and freeing buffers for every
 * batch. Computes the same result as tidy, but pays erasure tax on each freed buffer.
 *
 * Usage: churner [ROUNDS [RECORDS]]   (default 200 rounds of 4096 records) */
#include "batches.h"

int main(int argc, char **argv) {
    struct batches_options options = batches_options(argc, argv);
    uint32_t checksum = 0;
    for (uint32_t round = 0; round < options.rounds; round++) {
        uint32_t *keys = malloc(options.records * sizeof *keys);
        uint32_t *spare = malloc(options.records * sizeof *spare);
        if (keys == NULL || spare == NULL) return batches_out_of_memory("churner");
        checksum = batches_work(keys, spare, options.records, round, checksum);
        free(spare);
        free(keys);
    }
    printf("churner: %u rounds, checksum %08x\n", (unsigned)options.rounds, (unsigned)checksum);
    return 0;
}
