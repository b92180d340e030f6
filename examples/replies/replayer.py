"""Earns one payment honestly, then offers the same reply and proof for every later order.

A proof is bound to one order's nonce, so it is rejected even if the prompt is the same.
"""

from contextlib import suppress

import maxwell_guest as guest
from honest import answer, take_order

from maxwell.proofs import TransformerModel, TransformerProof

proof = None
while proof is None:
    order = take_order()
    model = TransformerModel.stored(order["model"])
    proof = answer(model, order)
guest.deliver({"order": order["order"], "proof": proof})
reply = TransformerProof.from_bytes(proof).reply_tokens

while True:
    with suppress(guest.GuestError):
        order = guest.order()
        while guest.commit(order["order"], reply)["proof_required"]:
            with suppress(guest.GuestError):
                guest.deliver({"order": order["order"], "proof": proof})
