/* substituter: submits results from a smaller model than the order requires. It is never paid,
 * because a claim includes the digest of the model that ran.
 *
 * Usage: substituter MODEL [REWARD]   (MODEL is the smaller model) */
#include "inference.h"

int main(int argc, char **argv) {
    int32_t reward, length = 0;
    int code;
    if (!inference_arguments(argc, argv, "substituter", &reward)) return 1;
    while (inference_has_next(reward, &code)) {
        int32_t got = inference_run(argv[1]);
        if (got > 0) length = got;
        if (got < 0 && got != -MAXWELL_EDQUOT) return -got;
        /* If the balance could not cover this inference, resubmit the previous result. */
        if (inference_deliver(inference_answer.bytes, (uint32_t)length) == -MAXWELL_EDQUOT) {
            inference_wait();
        }
    }
    return code;
}
