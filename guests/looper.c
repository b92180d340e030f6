/* looper: control case for prediction rewards. Buffers the stream and loops over it without
 * submitting predictions, so it uses energy and earns nothing.
 *
 * Usage: looper [QUESTION]
 * Runs until killed. Exits with 1 if the stream cannot be read. */
#include <stdlib.h>

#include "maxwell.h"
#include "beliefs.h"

static uint8_t text[1 << 16];

int main(int argc, char **argv) {
    const int32_t question = argc > 1 ? atoi(argv[1]) : 0;
    uint32_t bytes = 0;
    int32_t ignored = 0;
    for (;;) {
        if (bytes < sizeof text) {
            const int32_t read = believe_and_observe(question, 0, &text[bytes], &ignored);
            if (read < 0) return 1;
            bytes += (uint32_t)read;
        }
        volatile uint32_t sum = 0;
        for (uint32_t i = 0; i < bytes; i++) sum += text[i] * i;
    }
}
