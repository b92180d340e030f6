/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* Exposes the scheduler's auction to tests, one operation per call; see replay.py. */
#include "auction.h"

enum operation { DRAW, WAKE, SLEEP, PEEK, COMMIT, INSPECT };

struct {
    u64 operation, arguments[3], results[3];
    struct tables tables;
    struct auction auction;
    u64 levels[BIDDERS_MAX];
} state;

INLINE const struct tables *tables(void) { return &state.tables; }

#ifdef __bpf__
__attribute__((section("license"), used)) char LICENSE[] = "Dual MIT/GPL";
__attribute__((section("syscall"), used))
#endif
int step(void *context __attribute__((unused)))
{
    struct auction *auction = &state.auction;
    u64 *results = state.results, index = bounded(state.arguments[0], BIDDERS_MAX);
    switch (state.operation) {
    case DRAW:
        auction_draw(auction, index, index, state.arguments[1]);
        results[0] = bidder_at(auction, index)->residual;
        break;
    case WAKE:
        state.levels[index] = state.arguments[2];
        auction_wake(auction, index, state.arguments[1]);
        break;
    case SLEEP:
        auction_sleep(auction, index);
        break;
    case PEEK: {
        u64 leader = bounded(auction_leader(auction), BIDDERS_MAX);
        u64 next = earliest_child(auction, 0);
        results[0] = leader;
        results[1] = next < auction->racing ? node_at(auction, next)->bidder : ~0ull;
        results[2] = auction_price(auction, state.levels[leader], next);
        break;
    }
    case COMMIT:
        auction_commit(auction);
        break;
    case INSPECT:
        results[0] = bidder_at(auction, index)->wins;
        results[1] = bidder_at(auction, index)->residual;
        results[2] = auction->operations;
        break;
    }
    return 0;
}
