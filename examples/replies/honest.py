"""Answers up to COUNT orders with the sponsor's model, and proves a reply when asked to.

Usage: honest.py COUNT
"""

import sys
import time
from collections.abc import Callable

import maxwell_guest as guest

from maxwell.proofs import TransformerModel


def retry_while_busy(call: Callable[..., dict], *arguments: object) -> dict:
    """Repeats a call until the node has capacity for it."""
    while True:
        try:
            return call(*arguments)
        except guest.GuestError as error:
            if error.code != "busy":
                raise
            time.sleep(0.5)


def take_order() -> dict | None:
    """Waits for an order. Returns None if the reward has no more."""
    try:
        return retry_while_busy(guest.order)
    except guest.GuestError as error:
        if error.code != "reward_closed":
            raise
        return None


def answer(model: TransformerModel, order: dict) -> bytes | None:
    """Generates a reply and commits to it. Returns its proof, or None if none is required."""
    prompt, limit = order["prompt_tokens"], order["max_tokens"]
    reply = list(model.generate(prompt, max_tokens=limit))
    # A commitment locks the stake, so first make sure that the proof is possible.
    model.refresh_if_exhausted()
    model.check_provable(len(prompt), len(reply), proof_bytes_max=order["proof_bytes_max"])
    commitment = retry_while_busy(guest.commit, order["order"], reply)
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
            retry_while_busy(guest.deliver, {"order": order["order"], "proof": proof})


if __name__ == "__main__":
    main()
