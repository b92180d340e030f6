"""Imports, runs and proves transformer models (`maxwell-model/2`).

In a proof, prompt and reply run once under the causal mask, which equals step-by-step decoding
because no scale depends on another position. Values are range-checked 16-bit cells, and every
equation stays below the modulus, so the constraints have only one solution.
"""
