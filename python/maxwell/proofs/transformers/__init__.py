"""Imports, runs and proves transformer models (`maxwell-model/2`).

A *checkpoint* is a model in Hugging Face's format, which `importer` converts to integers. A proof
commits to every intermediate value, in range-checked 16-bit *cells*. Every equation stays below the
modulus, so the constraints have only one solution. Prompt and reply run once under the causal mask,
which equals step-by-step decoding because no scale depends on another position.
"""
