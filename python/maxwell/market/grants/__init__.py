"""Grants: signed Biscuit tokens that delegate an energy and dollar limit.

A signed amount cannot enforce a budget, because tokens can be copied. A token therefore states the
permissions, and the node holds the balance. Biscuit supports offline attenuation in many languages.
Sub-grants can oversubscribe their parent, so the holder need not predict each helper's usage.
A grant bids as its funding account and receives no income, so splitting it wins no CPU time.
"""
