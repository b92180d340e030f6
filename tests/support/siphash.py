"""An independent SipHash, for auditing the auction's draws."""


def rotate(word: int, by: int) -> int:
    return ((word << by) | (word >> (64 - by))) & (2**64 - 1)


def siphash(key: bytes, message: bytes, rounds: tuple[int, int], *, wide: bool) -> bytes:
    """SipHash-c-d (Aumasson and Bernstein 2012), for checking the kernel's draws only."""
    mask = 2**64 - 1
    k0, k1 = (int.from_bytes(key[i : i + 8], "little") for i in (0, 8))
    v = [
        k0 ^ 0x736F6D6570736575,
        k1 ^ 0x646F72616E646F6D ^ (0xEE if wide else 0),
        k0 ^ 0x6C7967656E657261,
        k1 ^ 0x7465646279746573,
    ]

    def mix(times: int) -> None:
        for _ in range(times):
            for a, b, by, turn in ((0, 1, 13, True), (2, 3, 16, False)):
                v[a] = (v[a] + v[b]) & mask
                v[b] = rotate(v[b], by) ^ v[a]
                if turn:
                    v[a] = rotate(v[a], 32)
            v[0] = (v[0] + v[3]) & mask
            v[3] = rotate(v[3], 21) ^ v[0]
            v[2] = (v[2] + v[1]) & mask
            v[1] = rotate(v[1], 17) ^ v[2]
            v[2] = rotate(v[2], 32)

    padded = message + bytes(-(len(message) + 1) % 8) + bytes([len(message)])
    for at in range(0, len(padded), 8):
        word = int.from_bytes(padded[at : at + 8], "little")
        v[3] ^= word
        mix(rounds[0])
        v[0] ^= word
    v[2] ^= 0xEE if wide else 0xFF
    mix(rounds[1])
    out = (v[0] ^ v[1] ^ v[2] ^ v[3]).to_bytes(8, "little")
    if wide:
        v[1] ^= 0xDD
        mix(rounds[1])
        out += (v[0] ^ v[1] ^ v[2] ^ v[3]).to_bytes(8, "little")
    return out


def cell_key(seed: bytes, cell: int) -> bytes:
    """Derives the PRF key of a cell's draws."""
    return siphash(seed, cell.to_bytes(4, "little"), (2, 4), wide=True)
