/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* One CPU's exponential-race auction; see crates/market/src/auction.rs for the mechanism.
 *
 * Each racing bidder has a key in a 4-ary heap: the virtual time at which its clock expires. The
 * length of a unit of virtual time follows the anchor, a rate at or above every racing rate.
 */
#pragma once
#include "fixed_point.h"

#define BIDDERS_MAX 4096
#define HEAP_ARITY 4
#define HEAP_DEPTH 6
/* Rates are base-2 logarithms in 1/64 octave, and a bidder's depth is the anchor minus its rate.
 * At this depth in octaves, a delay is the product of a residual and a step. */
#define UNIT_OCTAVES 68
/* A longer delay does not fit a key, and makes its bidder "far". Far clocks are paused. The error
 * is below 2^-32 per decision, because the anchor is lowered if the leader is deeper than
 * RESCALE_DEPTH while any bidder is far. */
#define DELAY_BITS_MAX 126
#define RESCALE_DEPTH (36 * LEVELS_PER_OCTAVE)
#define FAR_MANTISSA_BITS 48
#define ANCHOR_STEP (4 * LEVELS_PER_OCTAVE)

struct heap_node {
    struct u128 key;
    u64 far_delay; /* a far bidder's delay as bit length and mantissa; otherwise zero */
    u64 bidder;
};

struct bidder {
    u64 account;
    u64 wins;     /* index of the current draw */
    u64 residual; /* unconsumed part of the draw in Q57; valid while not racing */
    u32 log_rate;
    u32 position; /* heap index plus one; zero while not racing */
};

struct auction {
    u64 draw_key[2];
    u64 racing;     /* bidders in the heap */
    u64 operations; /* key comparisons, heap writes, draws, prices and table entries visited */
    u64 far;        /* far bidders in the heap */
    u64 anchor;
    struct u128 now;
    struct heap_node heap[BIDDERS_MAX];
    struct bidder bidders[BIDDERS_MAX];
};

INLINE struct heap_node *node_at(struct auction *auction, u64 position)
{
    return &auction->heap[bounded(position, BIDDERS_MAX)];
}

INLINE struct bidder *bidder_at(struct auction *auction, u64 index)
{
    return &auction->bidders[bounded(index, BIDDERS_MAX)];
}

INLINE u64 depth_of(struct auction *auction, struct bidder *bidder)
{
    return auction->anchor - bidder->log_rate;
}

/* --- heap ----------------------------------------------------------------------------------- */

/* Returns whichever position has the earlier key. Keys wrap, and differ by less than 2^127. */
GLOBAL u64 earlier_position(struct auction *auction, u64 first, u64 second)
{
    if (!auction || second >= auction->racing)
        return first;
    auction->operations++;
    struct heap_node *a = node_at(auction, first), *b = node_at(auction, second);
    if (a->far_delay | b->far_delay)
        return b->far_delay < a->far_delay ? second : first;
    return (s64)subtract128(b->key, a->key).high < 0 ? second : first;
}

/* Returns the position of the earliest child, which is past the end if there is none. */
INLINE u64 earliest_child(struct auction *auction, u64 position)
{
    u64 first = HEAP_ARITY * position + 1, earliest = first;
    for (int i = 1; i < HEAP_ARITY; i++)
        earliest = earlier_position(auction, earliest, first + i);
    return earliest;
}

GLOBAL int swap_nodes(struct auction *auction, u64 first, u64 second)
{
    if (!auction)
        return 0;
    struct heap_node *a = node_at(auction, first), *b = node_at(auction, second), saved = *a;
    *a = *b;
    *b = saved;
    bidder_at(auction, a->bidder)->position = first + 1;
    bidder_at(auction, b->bidder)->position = second + 1;
    auction->operations++;
    return 0;
}

GLOBAL u64 sift_up(struct auction *auction, u64 position)
{
    for (int i = 0; i < HEAP_DEPTH && position; i++) {
        u64 parent = (position - 1) / HEAP_ARITY;
        if (earlier_position(auction, parent, position) == parent)
            break;
        swap_nodes(auction, parent, position);
        position = parent;
    }
    return position;
}

GLOBAL int sift_down(struct auction *auction, u64 position)
{
    for (int i = 0; i < HEAP_DEPTH; i++) {
        u64 child = earliest_child(auction, position);
        if (earlier_position(auction, position, child) == position)
            break;
        swap_nodes(auction, position, child);
        position = child;
    }
    return 0;
}

/* --- clocks --------------------------------------------------------------------------------- */

/* Sets the key at `position` to the time at which its bidder's residual is consumed. */
GLOBAL int start_clock(struct auction *auction, u64 position)
{
    if (!auction)
        return 0;
    struct heap_node *node = node_at(auction, position);
    struct bidder *bidder = bidder_at(auction, node->bidder);
    u64 depth = depth_of(auction, bidder);
    u64 step = tables()->step[bounded(depth, LEVELS_PER_OCTAVE)];
    struct u128 product = {mul_high(bidder->residual, step), bidder->residual * step};
    s64 zeros = leading_zeros128(product), shift = depth / LEVELS_PER_OCTAVE - UNIT_OCTAVES;
    s64 bits = 128 - zeros + shift;
    auction->operations++;
    node->far_delay = 0;
    if (bits > DELAY_BITS_MAX) {
        u64 mantissa = shift128(product, zeros).high >> (64 - FAR_MANTISSA_BITS);
        node->far_delay = bits << FAR_MANTISSA_BITS | mantissa;
        auction->far++;
    } else {
        node->key = add128(auction->now, shift128(product, shift));
    }
    return 0;
}

/* Saves the unconsumed part of the clock at `position` as its bidder's residual. */
GLOBAL int stop_clock(struct auction *auction, u64 position)
{
    if (!auction)
        return 0;
    struct heap_node *node = node_at(auction, position);
    struct bidder *bidder = bidder_at(auction, node->bidder);
    u64 depth = depth_of(auction, bidder);
    auction->operations++;
    if (node->far_delay) {
        auction->far--;
        return 0;
    }
    s64 shift = UNIT_OCTAVES - depth / LEVELS_PER_OCTAVE;
    struct u128 product = shift128(subtract128(node->key, auction->now), shift);
    u64 inverse = tables()->inverse_step[bounded(depth, LEVELS_PER_OCTAVE)];
    bidder->residual = 2 * mul_high(product.high << 1 | product.low >> 63, inverse);
    return 0;
}

/* Moves the anchor just above the highest racing rate and `log_rate`. O(n), and needed only when
 * the highest rate reaches a new maximum or falls by a factor of 2^32. */
GLOBAL int rescale(struct auction *auction, u64 log_rate)
{
    u32 i;
    if (!auction)
        return 0;
    FOR_RANGE(i, auction->racing)
        stop_clock(auction, i);
    auction->anchor = log_rate;
    FOR_RANGE(i, auction->racing) {
        u64 rate = bidder_at(auction, node_at(auction, i)->bidder)->log_rate;
        auction->anchor = max(auction->anchor, rate);
    }
    auction->anchor = (auction->anchor / ANCHOR_STEP + 1) * ANCHOR_STEP;
    FOR_RANGE(i, auction->racing) {
        start_clock(auction, i);
        sift_up(auction, i);
    }
    return 0;
}

/* --- bidders -------------------------------------------------------------------------------- */

/* Gives a bidder that is not racing the account's draw number `wins`. */
GLOBAL int auction_draw(struct auction *auction, u64 index, u64 account, u64 wins)
{
    if (!auction)
        return 0;
    struct bidder *bidder = bidder_at(auction, index);
    u64 uniform = siphash13(auction->draw_key[0], auction->draw_key[1], account, wins);
    bidder->account = account;
    bidder->wins = wins;
    bidder->residual = neg_ln(uniform | 1);
    auction->operations++;
    return 0;
}

/* Takes a bidder out of the race. It keeps its residual, so sleeping never yields a new draw. */
GLOBAL int auction_sleep(struct auction *auction, u64 index)
{
    if (!auction)
        return 0;
    struct bidder *bidder = bidder_at(auction, index);
    if (!bidder->position)
        return 0;
    u64 position = bidder->position - 1, last = --auction->racing;
    stop_clock(auction, position);
    if (position != last) {
        swap_nodes(auction, position, last);
        sift_down(auction, sift_up(auction, position));
    }
    bidder->position = 0;
    return 0;
}

/* Enters a bidder in the race, or changes its rate. */
GLOBAL int auction_wake(struct auction *auction, u64 index, u64 log_rate)
{
    if (!auction)
        return 0;
    struct bidder *bidder = bidder_at(auction, index);
    if (bidder->position && bidder->log_rate == log_rate)
        return 0;
    auction_sleep(auction, index);
    if (log_rate > auction->anchor)
        rescale(auction, log_rate);
    u64 position = auction->racing++;
    bidder->log_rate = log_rate;
    bidder->position = position + 1;
    node_at(auction, position)->bidder = index;
    start_clock(auction, position);
    sift_up(auction, position);
    return 0;
}

/* Returns the bidder whose clock expires first. The race must not be empty. */
GLOBAL u64 auction_leader(struct auction *auction)
{
    if (!auction)
        return 0;
    struct bidder *first = bidder_at(auction, auction->heap[0].bidder);
    if (auction->far && depth_of(auction, first) > RESCALE_DEPTH)
        rescale(auction, 0);
    return auction->heap[0].bidder;
}

/* Returns the critical price of the leader, whose bid is at `level`, against the bidder at heap
 * position `loser`. Returns zero if that position is past the end. */
GLOBAL u64 auction_price(struct auction *auction, s64 level, u64 loser)
{
    if (!auction || loser >= auction->racing)
        return 0;
    struct heap_node *node = node_at(auction, loser);
    struct u128 won = subtract128(auction->heap[0].key, auction->now);
    struct u128 lost = subtract128(node->key, auction->now);
    if (node->far_delay) {
        s64 excess_bits = (node->far_delay >> FAR_MANTISSA_BITS) - DELAY_BITS_MAX;
        lost = (struct u128){node->far_delay << (64 - FAR_MANTISSA_BITS) >> 2, 0};
        level -= excess_bits << ((6 - tables()->temperature_log2) & 63);
    }
    auction->operations++;
    return critical_price(&won, &lost, level);
}

/* Records a win of the leader: advances virtual time to its key and draws its next clock. */
GLOBAL int auction_commit(struct auction *auction)
{
    if (!auction)
        return 0;
    u64 index = auction->heap[0].bidder;
    struct bidder *winner = bidder_at(auction, index);
    auction->now = auction->heap[0].key;
    auction_draw(auction, index, winner->account, winner->wins + 1);
    start_clock(auction, 0);
    return sift_down(auction, 0);
}
