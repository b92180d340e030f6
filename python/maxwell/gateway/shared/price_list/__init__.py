"""The published prices: the list inside `genai-prices`, or one that the user has stored since.

`storage` and `status` are light. The other modules import `genai-prices`, which is slow.

A list may have 16 MiB, 1,000,000 JSON values, and 100,000 providers and models of 64 KiB each. A
provider may fall back on 16 others. All regular expressions together may have 200,000 characters
and take 5,000,000 steps for one name, and must not refer to a group.
"""
