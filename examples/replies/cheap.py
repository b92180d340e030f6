"""Answers with a smaller model than the sponsor ordered. Its proofs are for the wrong digest.

Usage: cheap.py MODEL
"""

import sys
from contextlib import suppress

import maxwell_guest as guest
from honest import answer

from maxwell.proofs import TransformerModel

model = TransformerModel.resolve(sys.argv[1])
while True:
    with suppress(guest.GuestError):
        order = guest.order()
        if proof := answer(model, order):
            guest.deliver({"order": order["order"], "proof": proof})
