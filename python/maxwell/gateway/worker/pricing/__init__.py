"""Bounds, estimates and prices the cost of a call.

A worst case counts an input token for each byte, 5,000 to 50,000 for each image, and the whole
context window for PDFs, audio, video and most input that other runs have stored. It assumes the
priority or US price unless the request sets `service_tier` or `inference_geo`. Each web search adds
its fee, 32,000 tokens of results and another pass over the input.

A call without usage is estimated from its uncached input, a token for each byte received, and 250
tokens a second of hidden reasoning (500 at Gemini, 3,000 at Groq and Cerebras).

The input of a model that EcoLogits lists takes 4 mJ per token and billion active parameters, and at
least 1/23 of an output token's energy. A cached token counts a tenth.
"""
