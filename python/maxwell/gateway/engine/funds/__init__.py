"""Decides whether a call can be paid for, and reserves its cost.

`gates` decides, `call_funding` reads the limits for it and reserves what it grants, and
`call_admission` takes the call through its phases. Under a soft limit, a call asks for one
micro-dollar, and then overdraws its budget to its expected cost.

An optional offer, which reserves the model's context, is granted only if every waiting or expected
call could reserve as much. A lease grows to cover such offers. If its payer caps it below one, the
call makes its next offer within the lease. A payer that denies an optional offer gets no other for
15 s.
"""
