"""Compresses the records in the archive of exits, each on its own."""

from __future__ import annotations

import zlib
from typing import Final

_DICTIONARY: Final = (
    b'"outcome":"failed","cause":"wrong_answer","reason":"its judge rejected it with exit code 1",'
    b'"exit_code":1,"judging":{"command":{"outcome":"finished","cause":"exited",'
    b'"reason":"it exited with code 0","exit_code":0,"unsupported":[]},"answer_digest":"",'
    b'"has_verdict":true,"exit_code":0,"output_digest":"e3b0c44298fc1c14"},"prior":{"used_uj":0},'
    b'"earlier":{"name":"","metered_by":"process tree",{"process":{"name":"","pid":0,'
    b'"account":"default","state":"dead","kind":"command","what":"","quoted":"","submitted_at":"",'
    b'"age_ms":0,"balance_credits":0,"paid_credits":0,"earned_credits":0,"energy_uj":0,'
    b'"power_mw":0,"bid_ppm":1000000,"price_ppm":0,"memory_bytes":0,"results":0,'
    b'"bankrupt_in_ms":null,"outcome":"finished","cause":"exited",'
    b'"reason":"it exited with code 0","exit_code":0,"restarts":0,"restart":"never","attempts":{},'
    b'"holder":"","bits_q32":0,"used_uj":0,"rent_credits":0,"preload_bill":null,"models":[],'
    b'"call_wait":null,"spend_max_microusd":null,"has_soft_limit":false,"discounts":[],'
    b'"has_transcripts":false,"energy_max_uj":null,"default_budget_uj":10000000000,"paused":false,'
    b'"paused_by_user":false,"pause_reserve_credits":0,"limit_reached":false,"warnings":[],'
    b'"fleet_warnings":[],"vm_backend":"","image":"","vm_state":"","checkpoint_bytes":0,'
    b'"ports":[],"gpu":null,"gpus_awaited":0,"gpus":[],"directory_id":"","is_in_batch":true},'
    b'"record":{"name":"","account":"default","outcome":"finished","cause":"exited",'
    b'"reason":"it exited with code 0","exit_code":0,"module_digest":"sha256:","energy_uj":0,'
    b'"uncollected_uj":0,"paid_credits":0,"earned_credits":0,"rent_credits":0,"tax_credits":0,'
    b'"premium_credits":0,"admission_credits":0,"returned_credits":0,"rent_unpaid":0,'
    b'"tax_unpaid":0,"erased_bits":0,"freed_bits":0,"discarded_bits":0,"memory_byte_ns":0,'
    b'"memory_bytes_max":0,"results":0,"bits_q32":0,"beliefs":0,"beliefs_refused":0,'
    b'"information_credits":0,"stake_lost_credits":0,"slices":0,"fuel":0,"cpu_ns":0,'
    b'"host_calls":0,"host_bytes":0,"stdout_bytes":0,"stdout_lost_bytes":0,"unsupported_calls":[],'
    b'"born_ns":0,"died_ns":0,"cell":0,"last_bid_ppm":1000000,"last_price_ppm":0,"requests":0,'
    b'"request_credits":0,"inferences":0,"macs":0,"inference_uj":0,"proof_uj":0,"claims_paid":0,'
    b'"claims_refused":0,"metered_by":"control group v2","models":[],"spend_max_microusd":null,'
    b'"has_soft_limit":false,"discounts":[],"larger_purse":"","energy_max_uj":null,"prior":null,'
    b'"warnings":[],"energy_basis":{"provenance":"modelled","interval_ppm":16000000,'
    b'"method":"CPU time at 1.2 W per core (typical of ; lightly loaded machines use 6 to 20 W)"},'
    b'"vm":null,"replies":null,"loop":null,"gpu":null,"conversations":null,"sandboxes":null,'
    b'"preload_bill":null},"history":{"name":"","funds_credits":20000000,"spawned_ns":null,'
    b'"samples":[{"t_ns":0,"state":"ready","bid_ppm":1000000,"price_ppm":0,"balance_credits":0,'
    b'"energy_uj":0},{"t_ns":0,"state":"ready","bid_ppm":1000000,"price_ppm":0,'
    b'"balance_credits":0,"energy_uj":0},{"t_ns":0,"state":"ready","bid_ppm":1000000,'
    b'"price_ppm":0,"balance_credits":0,"energy_uj":0},{"t_ns":0,"state":"ready",'
    b'"bid_ppm":1000000,"price_ppm":0,"balance_credits":0,"energy_uj":0}],"last":[{"t_ns":0,'
    b'"state":"ready","bid_ppm":1000000,"price_ppm":0,"balance_credits":0,"energy_uj":0}],'
    b'"final":null,"died_ns":null,"outcome":null,"result_ns":[],"refused":0,"refused_why":"",'
    b'"claim_tiers":[],"refused_claim_why":"","repeated_ns":null,"repeated":0},"bid_reasons":[],'
    b'"is_superseded":false,"earlier":null,"exited_ns":0,"kept":null}'
)
"""Text that most records share. Stored records need these exact bytes, so never change them."""
_WINDOW_BITS: Final = 13
"""Covers the dictionary and a typical record. A larger window takes longer to set up."""
_MEMORY_LEVEL: Final = 4
EXPANDED_BYTES_MAX: Final = 64 << 10
"""A larger record is stored as it is, so that a crafted one cannot expand by much."""


def compress_record(record: bytes) -> bytes:
    """Shrinks the JSON of an `ExitedProcess`, typically to a tenth."""
    if len(record) >= EXPANDED_BYTES_MAX:
        return record
    compressor = zlib.compressobj(wbits=_WINDOW_BITS, memLevel=_MEMORY_LEVEL, zdict=_DICTIONARY)
    return compressor.compress(record) + compressor.flush()


def expand_record(stored: object) -> bytes:
    """Returns the JSON of a record, which may be crafted. Releases up to 0.6.0 stored it as it is.

    Raises:
        ValueError: the record is damaged.
    """
    if not isinstance(stored, bytes):
        raise ValueError("a record is damaged")
    if stored.startswith(b"{"):
        return stored
    decompressor = zlib.decompressobj(_WINDOW_BITS, _DICTIONARY)
    try:
        record = decompressor.decompress(stored, EXPANDED_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(f"a record is damaged: {error}") from error
    if not decompressor.eof:
        raise ValueError("a record is damaged")
    return record
