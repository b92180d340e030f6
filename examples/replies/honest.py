"""Answers up to COUNT orders with the sponsor's model, and proves a reply when asked to.

Usage: honest.py COUNT
"""

import sys
import time

import maxwell_guest as guest

from maxwell.proofs import TransformerModel


def take_order() -> dict | None:
    """Waits for an order. Returns None if the reward has no more."""
    while True:
        try:
            return guest.order()
        except guest.GuestError as error:
            if error.code == "reward_closed":
                return None
            if error.code != "busy":
                raise
            time.sleep(0.5)


def answer(model: TransformerModel, order: dict) -> bytes | None:
    """Generates a reply and commits to it. Returns its proof, or None if none is required."""
    prompt, limit = order["prompt_tokens"], order["max_tokens"]
    reply = list(model.generate(prompt, max_tokens=limit))
    commitment = guest.commit(order["order"], reply)
    if not commitment["proof_required"]:
        return None
    context = bytes.fromhex(commitment["context"])
    proof = model.prove_reply(prompt, max_tokens=limit, reply=reply, context=context)
    return proof.to_bytes(tokenizer=False)


def main() -> None:
    model = None
    for _ in range(int(sys.argv[1])):
        if (order := take_order()) is None:
            break
        model = model or TransformerModel.stored(order["model"])
        if proof := answer(model, order):
            guest.deliver({"order": order["order"], "proof": proof})


if __name__ == "__main__":
    main()
