/* maxwell.h: host functions for WebAssembly guests running on Maxwell.
 *
 * This header is optional. Any WASI preview 1 program, or a module without libc, runs unmodified
 * and bids for CPU time automatically. Include it to read the process's balance, set a bid,
 * submit results for a reward, or sleep without using energy.
 *
 * UNITS
 *   credit      Pays for one microjoule (uJ) at cost price; 1 J = 1,000,000 credits.
 *   price, bid  Parts per million (ppm). 1,000,000 is cost price: one credit per microjoule.
 *   time        Nanoseconds on the guest's monotonic clock.
 *   pointers    32-bit offsets into the guest's linear memory, with any alignment.
 *               Integers in memory are little-endian.
 *
 * ERRORS
 *   An int32_t result is >= 0 on success, or a negated WASI errno (see the MAXWELL_E*
 *   constants). Invalid arguments never trap, so always check the result. An out-of-bounds
 *   buffer returns -MAXWELL_EFAULT.
 *
 * BLOCKING
 *   Only maxwell_sleep, maxwell_request, maxwell_order, maxwell_infer and maxwell_deliver block.
 *
 * COST
 *   With timed metering (the default), the guest pays for the CPU time of each call. With
 *   counted metering, every call uses a fixed amount of fuel, and calls marked "per byte" also
 *   use fuel for each byte transferred. The energy is charged at the current slice's price.
 *
 * EXAMPLE (build: python -m ziglang cc --target=wasm32-wasi -O2 -s -I "$(maxwell sdk)" x.c -o x.wasm)
 *   #include "maxwell.h"
 *   #include <string.h>
 *   int main(void) {
 *       const char *line = "1000000007";
 *       int32_t result = maxwell_report(line, (uint32_t)strlen(line));
 *       return result == -MAXWELL_EDQUOT ? 1 : 0;
 *   }
 */
#ifndef MAXWELL_H
#define MAXWELL_H

#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define MAXWELL_IMPORT(name) __attribute__((import_module("maxwell"), import_name(name)))

/* WASI errno values. Host functions return them negated. */
#define MAXWELL_EACCES 2     /* No outbound rule allows the request, or no models are available. */
#define MAXWELL_EAGAIN 6    /* A queue is full; retry later. */
#define MAXWELL_EALREADY 7   /* The inference has already been paid for. */
#define MAXWELL_EBADMSG 9    /* The proof or the accumulators failed verification. */
#define MAXWELL_EDOM 18     /* The probabilities do not sum to one. */
#define MAXWELL_EDQUOT 19   /* No funded reward, or insufficient balance. */
#define MAXWELL_ECONNREFUSED 14 /* The server refused the connection. */
#define MAXWELL_EFAULT 21   /* A buffer is outside linear memory. */
#define MAXWELL_EFBIG 22     /* The request or response exceeds the rule's size limit. */
#define MAXWELL_EHOSTUNREACH 23 /* Name resolution failed, or the host is unreachable. */
#define MAXWELL_EINVAL 28   /* An argument is outside its documented range. */
#define MAXWELL_EIO 29       /* Host failure; energy already used is still charged. */
#define MAXWELL_EMSGSIZE 35 /* Invalid message or buffer size. */
#define MAXWELL_ENOENT 44   /* No such question, reward, model or order. */
#define MAXWELL_ENOSYS 52   /* The node does not support the call. */
#define MAXWELL_EPROTO 65    /* Invalid HTTP response or TLS certificate. */
#define MAXWELL_EPERM 63    /* The claim does not match the order. */
#define MAXWELL_EPIPE 64    /* The stream has ended, or no orders remain. */
#define MAXWELL_ETIMEDOUT 73 /* The deadline of a request, question or order has passed. */

/* Maximum length of a maxwell_report line, in bytes. */
#define MAXWELL_REPORT_BYTES_MAX 4096u

/* Fixed-point scale of prices and bids: one credit per microjoule. */
#define MAXWELL_PPM 1000000

/* Returns the process's balance in credits, including the amount reserved for memory rent. The
 * balance is never negative.
 * Cost: fixed. */
MAXWELL_IMPORT("balance") int64_t maxwell_balance(void);

/* Returns the mean price on the guest's core during the last epoch (100 ms), in ppm. The result
 * is at least the node's reserve price.
 * Cost: fixed. */
MAXWELL_IMPORT("price") int64_t maxwell_price(void);

/* Sets an explicit bid, effective from the next auction. Pass 0 to restore automatic bidding.
 *
 * A bid below the node's price floor is valid, but suspends the process until the floor drops.
 * Bids are capped at 256 times the reserve price and rounded down to a discrete bid level, so
 * the price paid never exceeds the bid.
 *
 * Errors:
 *   -EINVAL     bid_ppm is negative.
 * Cost: fixed. */
MAXWELL_IMPORT("bid") int32_t maxwell_bid(int64_t bid_ppm);

/* Sets the urgency of automatic bidding, from 0 (bid only the price floor) to 1000 (spend the
 * whole balance over the bidding horizon). Has no effect while an explicit bid is set.
 *
 * Errors:
 *   -EINVAL     urgency_millis is outside 0..1000.
 * Cost: fixed. */
MAXWELL_IMPORT("urgency") int32_t maxwell_urgency(int32_t urgency_millis);

/* Submits one result line to the process's rewards. No trailing newline is required.
 *
 * Returns 0 once the line is queued. The host verifies it asynchronously and pays once per
 * distinct valid result; the payment appears later in maxwell_balance.
 *
 * Errors:
 *   -EDQUOT     The process has no funded reward, or its balance cannot cover the stake.
 *   -EMSGSIZE   The line is longer than MAXWELL_REPORT_BYTES_MAX.
 *   -EAGAIN     The verification queue is full.
 *   -EFAULT     The buffer is out of bounds.
 * Cost: per byte. */
MAXWELL_IMPORT("report") int32_t maxwell_report(const void *line, uint32_t line_bytes);

/* Submits a prediction for the next chunk of a question's stream.
 *
 * `question` is a zero-based index into the process's rewards. `probabilities` holds one
 * uint32_t per outcome, in units of 1/2^32. For n outcomes, `bytes` must be 4 * n and the sum
 * must be within n of 2^32. See beliefs.h for the baseline that predictions are scored against.
 *
 * The last prediction before maxwell_observe applies to every symbol in the chunk. Until then, a
 * stake of 16 times the reward per bit is locked for each symbol. A rejected prediction costs
 * only the call.
 *
 * Errors:
 *   -ENOENT     No such question.
 *   -EMSGSIZE   `bytes` does not match the number of outcomes.
 *   -EDOM       The probabilities do not sum to one.
 *   -EDQUOT     The sponsor's escrow is empty, or the balance cannot cover the stake.
 *   -ETIMEDOUT  The question's deadline has passed.
 *   -EPIPE      The stream has ended.
 *   -EFAULT     The buffer is out of bounds.
 * Cost: per byte. */
MAXWELL_IMPORT("believe")
int32_t maxwell_believe(int32_t question, const void *probabilities, uint32_t bytes);

/* Reads the next chunk of a question's stream into `buffer` and scores the pending prediction.
 * Returns the number of bytes read, or 0 at the end of the stream. No data is read on error.
 *
 * Errors:
 *   -ENOENT     No such question.
 *   -EMSGSIZE   The buffer is smaller than a chunk.
 *   -EAGAIN     The settlement queue is full; sleep and retry.
 *   -EFAULT     The buffer is out of bounds.
 * Cost: per byte. */
MAXWELL_IMPORT("observe")
int32_t maxwell_observe(int32_t question, void *buffer, uint32_t buffer_bytes);

/* Sleeps for at least `ns` nanoseconds. Pass 0 to yield the rest of the slice. A sleeping
 * process uses no energy but still pays memory rent.
 *
 * Errors:
 *   -EINVAL     `ns` is negative.
 * Cost: fixed. */
MAXWELL_IMPORT("sleep") int32_t maxwell_sleep(int64_t ns);

/* Zeroes and releases the whole 4 KiB pages in [start, start + bytes). Non-zero pages incur the
 * erasure tax. Released pages are rent-free until they hold data again.
 *
 * Errors:
 *   -EINVAL     The pages total more than 1 MiB.
 *   -EFAULT     The buffer is out of bounds.
 * Cost: per byte. */
MAXWELL_IMPORT("discard") int32_t maxwell_discard(void *start, uint32_t bytes);

/* Sends credits to another process. Returns 0 once the transfer is queued. If the recipient does
 * not exist or has exited, the call still succeeds and the credits are refunded later.
 *
 * Errors:
 *   -EINVAL     `process` or `credits` is negative.
 *   -EDQUOT     Insufficient balance. Credits reserved for rent cannot be sent.
 *   -EAGAIN     The transfer queue is full.
 * Cost: fixed. */
MAXWELL_IMPORT("transfer") int32_t maxwell_transfer(int32_t process, int64_t credits);

/* Sends an HTTP request through the host and waits for the response without using energy.
 *
 * The request is HTTP-style text with an absolute URL on the first line:
 *     POST https://api.example.com/v1/chat\ncontent-type: application/json\n\n{...}
 * The response has the same format:
 *     200 OK\nname: value\n...\n\nbody
 *
 * Writes at most `answer_room` bytes to `answer`, without a NUL terminator, and returns the full
 * response length. The operator's outbound rules set the allowed URLs, limits and prices. The
 * maximum cost is debited in advance, and the unused part is refunded with the response.
 *
 * Errors:
 *   -EACCES     No rule allows the request.
 *   -EDQUOT     The balance cannot cover the maximum cost.
 *   -EINVAL     The request is malformed.
 *   Also -EMSGSIZE, -EAGAIN, -EFAULT, -EHOSTUNREACH, -ECONNREFUSED, -EPROTO, -EFBIG, -ETIMEDOUT.
 * Cost: per byte, plus the rule's price. */
MAXWELL_IMPORT("request") int32_t maxwell_request(const void *request, uint32_t request_length,
                                                  void *answer, uint32_t answer_room);

/* INFERENCE
 *
 * The next three functions run registered models on the host and fulfil inference orders. See
 * inference.h for the message layouts and `maxwell docs guides/proofs` for a complete example.
 *
 * Each call blocks at least until the end of the current epoch (100 ms); waiting uses no energy.
 * The maximum cost, derived from the model's tensor shapes, is debited in advance (-EDQUOT if
 * the balance is insufficient). The metered energy is charged at the current price and the rest
 * is refunded. A process can have one call pending, and a busy host returns -EAGAIN.
 *
 * Each call writes at most `answer_room` bytes to `answer` and returns the full response length. */

/* Takes the next order from an inference reward. `reward` is a zero-based index into the
 * process's rewards. If the process holds an undelivered order, that order returns to the
 * sponsor.
 *
 * Errors:
 *   -EACCES     The process has no models.
 *   -ENOENT     The reward does not exist or is not an inference reward.
 *   -EAGAIN     All orders are assigned to other processes; sleep and retry.
 *   -EPIPE      All orders are complete, or the process has reached its retry limit.
 *   -EDQUOT     The sponsor's escrow cannot cover another order.
 *   -EMSGSIZE   The buffer is too small for an order.
 *   -EFAULT     The buffer is out of bounds.
 * Cost: per byte written. */
MAXWELL_IMPORT("order") int32_t maxwell_order(int32_t reward, void *answer, uint32_t answer_room);

/* Runs a model on int16 input whose first dimension is the batch.
 *
 * `model` is a name from the fleet file or a hexadecimal digest. Tier 0 only runs the model;
 * tiers 3 and 4 also produce a proof. `order` binds the claim to an order held by this process;
 * pass -1 for no order. The response contains the output, claim and proof.
 *
 * Errors:
 *   -ENOENT     The process has no such model or order.
 *   -EINVAL     The model does not support the tier, or an input is incomplete or out of range.
 *   -EMSGSIZE   The batch is too large.
 *   Also -EACCES, -EDQUOT, -EAGAIN, -EFAULT, -EIO.
 * Cost: per byte, plus the host's energy. */
MAXWELL_IMPORT("infer")
int32_t maxwell_infer(const void *model, uint32_t model_length, int32_t tier, int32_t order,
                      const void *input, uint32_t input_length, void *answer,
                      uint32_t answer_room);

/* Submits an order's result. Each order is paid once, based on the model's tensor shapes.
 *
 * At tiers 0, 3 and 4, `data` is the unmodified response from maxwell_infer. At tier 1, it holds
 * the int64 accumulators computed by the guest. The response is the credits paid, as a uint64_t,
 * followed at tier 1 by the output that the host derived.
 *
 * Errors:
 *   -ENOENT     The process does not hold this order.
 *   -EINVAL     The claim is missing.
 *   -EPERM      The claim is for a different model, input, nonce or process.
 *   -EBADMSG    The proof or the accumulators failed verification.
 *   -ETIMEDOUT  The order has expired.
 *   -EALREADY   The inference has already been paid for.
 *   Also -EACCES, -EMSGSIZE, -EDQUOT, -EAGAIN, -EFAULT, -EIO.
 * Cost: per byte, plus the energy used for verification. */
MAXWELL_IMPORT("deliver")
int32_t maxwell_deliver(int32_t order, const void *data, uint32_t length, void *answer,
                        uint32_t answer_room);

#ifdef __cplusplus
}
#endif

#endif /* MAXWELL_H */
