"""One adapter per wire protocol: input bounds, output limits and usage extraction.

Under a hard limit, Bedrock's `InvokeModel` serves Claude, Nova and text embeddings. Llama, Mistral,
Titan, Cohere, AI21 and DeepSeek-R1 need a stated output maximum.
"""
