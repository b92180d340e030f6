/* SPDX-License-Identifier: MIT OR GPL-2.0-only */
/* The integer arithmetic of crates/market: random draws, logarithms and critical prices.
 *
 * Results are bit-identical to the Rust functions of the same names, which document the error
 * bounds. The loader copies the lookup tables from that crate.
 */
#pragma once
#include "types.h"

#define LEVELS_PER_OCTAVE 64
#define SEGMENTS 256
#define LN2_Q64 0xB17217F7D1CF79ABull

/* The order of the fields is that of `maxwell_market::arithmetic_tables`. */
struct tables {
    u64 temperature_log2;
    u64 series_second, series_third;
    u64 step[LEVELS_PER_OCTAVE];
    u64 inverse_step[LEVELS_PER_OCTAVE];
    u64 segment_inverse[SEGMENTS];
    u64 segment_neg_ln[SEGMENTS];
    u64 segment_root[SEGMENTS];
};

/* Defined by the program that includes this file. */
INLINE const struct tables *tables(void);

/* BPF has no 128-bit integers. */
struct u128 { u64 high, low; };

INLINE struct u128 add128(struct u128 a, struct u128 b)
{
    u64 low = a.low + b.low;
    return (struct u128){a.high + b.high + (low < a.low), low};
}

INLINE struct u128 subtract128(struct u128 a, struct u128 b)
{
    return (struct u128){a.high - b.high - (a.low < b.low), a.low - b.low};
}

/* Returns a * 2^bits, rounded down, for `bits` between -127 and 127. */
INLINE struct u128 shift128(struct u128 a, s64 bits)
{
    if (bits >= 64)
        return (struct u128){a.low << (bits & 63), 0};
    if (bits >= 0)
        return (struct u128){a.high << bits | a.low >> 1 >> (63 - bits), a.low << bits};
    if (bits > -64)
        return (struct u128){a.high >> -bits, a.low >> -bits | a.high << (64 + bits)};
    return (struct u128){0, a.high >> (-bits & 63)};
}

GLOBAL u64 mul_high(u64 a, u64 b)
{
    u64 a_low = (u32)a, a_high = a >> 32, b_low = (u32)b, b_high = b >> 32;
    /* Keeps the compiler from recognising a 128-bit product, which it cannot emit for BPF. */
    asm volatile("" : "+r"(a_high), "+r"(a_low));
    u64 middle = a_high * b_low + (a_low * b_low >> 32);
    return a_high * b_high + (middle >> 32) + ((a_low * b_high + (u32)middle) >> 32);
}

/* Returns 63 for zero. */
GLOBAL u64 leading_zeros(u64 x) { return __builtin_clzll(x | 1); }

INLINE u64 rotate_left(u64 x, int bits) { return x << bits | x >> (64 - bits); }

INLINE void sip_round(u64 *v)
{
    v[0] += v[1], v[1] = rotate_left(v[1], 13) ^ v[0], v[0] = rotate_left(v[0], 32);
    v[2] += v[3], v[3] = rotate_left(v[3], 16) ^ v[2];
    v[0] += v[3], v[3] = rotate_left(v[3], 21) ^ v[0];
    v[2] += v[1], v[1] = rotate_left(v[1], 17) ^ v[2], v[2] = rotate_left(v[2], 32);
}

INLINE void sip_absorb(u64 *v, u64 word)
{
    v[3] ^= word;
    sip_round(v);
    v[0] ^= word;
}

/* SipHash-1-3 of two little-endian words. Linux exports no SipHash function to BPF. */
GLOBAL u64 siphash13(u64 key0, u64 key1, u64 first, u64 second)
{
    u64 v[4] = {key0 ^ 0x736f6d6570736575, key1 ^ 0x646f72616e646f6d, key0 ^ 0x6c7967656e657261,
                key1 ^ 0x7465646279746573};
    sip_absorb(v, first);
    sip_absorb(v, second);
    sip_absorb(v, 16ull << 56);
    v[2] ^= 0xff;
    sip_round(v), sip_round(v), sip_round(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

INLINE u64 segment_of(u64 mantissa) { return bounded(mantissa >> 55, SEGMENTS); }

/* Returns 1 - mantissa / (upper end of its segment), in Q64. */
INLINE u64 segment_remainder(u64 mantissa)
{
    return -(2 * mul_high(mantissa, tables()->segment_inverse[segment_of(mantissa)]));
}

/* Returns -ln(x / 2^64) in Q57. */
GLOBAL u64 neg_ln(u64 x)
{
    u64 zeros = leading_zeros(x), mantissa = x << (zeros & 63);
    u64 r = segment_remainder(mantissa), r2 = mul_high(r, r);
    u64 series = r + mul_high(r2, (1ull << 63) + mul_high(r, ~0ull / 3) + (r2 >> 2));
    u64 octaves = zeros * (LN2_Q64 >> 6) >> 1;
    return octaves + tables()->segment_neg_ln[segment_of(mantissa)] + (series >> 7);
}

/* Returns (mantissa / 2^63)^T in Q62, for a mantissa whose top bit is set. */
GLOBAL u64 root(u64 mantissa)
{
    u64 r = segment_remainder(mantissa);
    u64 inner = tables()->series_second + mul_high(r, tables()->series_third);
    u64 loss = (r >> (tables()->temperature_log2 & 7)) + mul_high(mul_high(r, r), inner);
    u64 end = tables()->segment_root[segment_of(mantissa)];
    return end - mul_high(end, loss);
}

INLINE u64 leading_zeros128(struct u128 x)
{
    return x.high ? leading_zeros(x.high) : 64 + leading_zeros(x.low);
}

/* Returns the lowest bid that would still have won, in ppm: 2^(level / 64) (won / lost)^T.
 * `won` and `lost` are the virtual times until the winner's and the runner-up's clocks expire. */
GLOBAL u64 critical_price(const struct u128 *won, const struct u128 *lost, s64 level)
{
    if (!won || !lost || !(won->high | won->low))
        return 0;
    u64 won_zeros = leading_zeros128(*won), lost_zeros = leading_zeros128(*lost);
    u64 divisor = max(shift128(*lost, lost_zeros).high >> 32, 1);
    u64 quotient = shift128(*won, won_zeros).high / divisor, carry = quotient >> 32;
    level -= (won_zeros - lost_zeros + 1 - carry) << ((6 - tables()->temperature_log2) & 63);
    if (level < -2 * LEVELS_PER_OCTAVE)
        return 0;
    u64 mantissa = root(quotient << ((32 - carry) & 63));
    u64 product = mul_high(tables()->step[bounded(level, LEVELS_PER_OCTAVE)], mantissa);
    return product >> ((61 - (level >> 6)) & 63);
}
