"""Decides whether a call can be paid for, and reserves its cost.

`gates` decides, `call_funding` reads the limits for it and reserves what it grants, and
`call_admission` takes the call through its phases. Under a soft limit, a call asks for one
micro-dollar, and then overdraws its budget to its expected cost.

An optional offer, which reserves the model's context, is granted only if every waiting or expected
call could reserve as much. A lease grows to cover such offers. If its payer caps it below one, the
call makes its next offer within the lease. A payer that denies an optional offer gets no other for
15 s.

Trials exist because a limit of 5 USD would otherwise allow only three gpt-5 calls at a time.

`finishing_order` counts a conversation as ended after at most two minutes without a call. In
simulations of 20 conversations (`tests/support/virtual_samples.py`), a limit of 57 % of their cost
finishes 8.9 of them, against 1.6 in order of arrival. The gain is less with a low output maximum.

A soft limit expects 200 tokens before the first reply. An open sub-budget keeps its funds after its
parent's soft limit is spent. In a cluster, only the batch's summary has the whole excess.
"""
