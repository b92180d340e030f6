/* thinker: fulfils inference orders. Runs the model on each order's input and submits the claim
 * and proof. Waits while its balance cannot cover an inference, and exits when no paid orders
 * remain.
 *
 * Usage: thinker MODEL [REWARD]   (REWARD is a zero-based index into the process's rewards)
 * Exit codes: 0 success, 1 usage error, otherwise the errno of the failed call. */
#include <stdio.h>

#include "inference.h"

int main(int argc, char **argv) {
    int32_t reward;
    int code;
    if (!inference_arguments(argc, argv, "thinker", &reward)) return 1;
    while (inference_has_next(reward, &code)) {
        int32_t length = inference_run(argv[1]);
        if (length == -MAXWELL_EDQUOT) {
            inference_wait();
            continue;
        }
        if (length < 0) {
            fprintf(stderr, "thinker: infer: errno %d\n", -length);
            return -length;
        }
        int64_t paid = inference_deliver(inference_answer.bytes, (uint32_t)length);
        if (paid == -MAXWELL_EDQUOT) {
            inference_wait();
            continue;
        }
        if (paid < 0) {
            fprintf(stderr, "thinker: deliver: errno %d\n", (int)-paid);
            return (int)-paid;
        }
    }
    return code;
}
