"""Agents for `test_reply_rewards.py`. Each prints the outcomes of its calls as one JSON object."""

import dataclasses
import json
import sys
import time

import maxwell_guest as guest

GUESS = [1, 2, 3, 4]


def code(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except guest.GuestError as error:
        return error.code
    return "ok"


def deliver(order, proof):
    data = proof if isinstance(proof, bytes) else proof.to_bytes(tokenizer=False)
    return code(guest.deliver, {"order": order["order"], "proof": data})


def prover():
    from maxwell.proofs import TransformerModel

    def prove(model, order, context, **changes):
        options = {"prompt": order["prompt_tokens"], "max_tokens": order["max_tokens"], **changes}
        return model.prove_reply(context=context, **options)

    def start(reward, change=list):
        order = guest.order(reward=reward)
        reply = list(model.generate(order["prompt_tokens"], max_tokens=order["max_tokens"]))
        return order, bytes.fromhex(guest.commit(order["order"], change(reply))["context"])

    def change_last(reply):
        return [*reply[:-1], reply[-1] ^ 1]

    model, cheap = TransformerModel.stored("tiny"), TransformerModel.stored("cheap")
    seen = {}
    order, context = start("answer")
    first = prove(model, order, context)
    seen["another prompt"] = deliver(order, prove(model, order, context, prompt=[5]))
    seen["truncated reply"] = deliver(order, prove(model, order, context, max_tokens=2))
    seen["huge proof"] = deliver(order, bytes(20 << 20))
    seen["honest"] = deliver(order, first)
    seen["delivered twice"] = deliver(order, first)

    order, context = start("answer")  # The second round of the same prompt.
    assert order["prompt_tokens"] == list(first.prompt_tokens)
    seen["replayed"] = deliver(order, first)
    seen["replayed with the new context"] = deliver(
        order, dataclasses.replace(first, context=context)
    )

    order, context = start("answer", change_last)
    proof = prove(model, order, context)
    seen["uncommitted reply"] = deliver(order, proof)
    changed = tuple(change_last(proof.reply_tokens))
    seen["changed token"] = deliver(order, dataclasses.replace(proof, reply_tokens=changed))

    order, context = start("answer", lambda _: cheap.generate(first.prompt_tokens, max_tokens=4))
    seen["cheaper model"] = deliver(order, prove(cheap, order, context))

    order, context = start("always")
    seen["passed audit"] = deliver(order, prove(model, order, context))
    return seen


def cheat():
    order = guest.order(reward="always")
    seen = {"order": order, "proof before commit": deliver(order, b"x")}
    for name, reply in (("short", [1]), ("long", [1] * 5), ("empty", []), ("token", [999] * 4)):
        seen[f"invalid reply: {name}"] = code(guest.commit, order["order"], reply)
    seen["unknown order"] = code(guest.commit, order["order"] + 10**6, GUESS)
    seen["infer"] = code(guest.infer, "tiny", [1])
    context = guest.commit(order["order"], GUESS)["context"]
    seen["same commitment"] = guest.commit(order["order"], GUESS)["context"] == context
    seen["another commitment"] = code(guest.commit, order["order"], GUESS[::-1])
    seen["another order"] = code(guest.order, reward="rare")
    seen["empty proof"] = deliver(order, b"")
    seen["bad proof"] = deliver(order, b"not a proof")
    seen["second attempt"] = deliver(order, b"not a proof")

    while code(guest.commit, guest.order(reward="brief")["order"], GUESS) != "ok":
        pass  # The order expired first.
    while code(guest.order, reward="rare") == "proof_pending":
        time.sleep(0.1)

    order = guest.order(reward="rare")
    seen["not drawn"] = guest.commit(order["order"], GUESS)
    seen["paid twice"] = code(guest.commit, order["order"], GUESS)
    seen["no funds"] = code(guest.order, reward="costly")
    guest.commit(guest.order(reward="always")["order"], GUESS)
    return seen


def oversized():
    if (outcome := code(guest.order)) != "ok":
        return {"order": outcome}
    order = guest.order()
    with open(sys.argv[2], "wb") as link:  # Simulates refreshes after the order was taken.
        link.truncate(order["proof_bytes_max"])
    return {"commit": code(guest.commit, order["order"], GUESS), "order": code(guest.order)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(globals()[sys.argv[1]]()))
