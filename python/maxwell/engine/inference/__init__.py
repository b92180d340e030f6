"""Runs, proves, verifies and prices model inferences on behalf of modules and commands.

An *order* is an input whose result a sponsor pays for, and a *claim* is a signed statement of an
inference. Its *tier* says how it is verified: T0 trusts the node, T1 *audits* the guest's matrix
products (`sums`) with secret vectors, T2 demands proofs at random, T3 always does, and T4 also
*hides* the weights. A commitment to hidden weights is safe for only so many uses, its *openings*,
and must then be *refreshed*. `macs` are multiplications, and `cells` are tensor elements.

For served models, a node has 2 workers per cell, and at least 4. A call waits up to 5 minutes.
"""
