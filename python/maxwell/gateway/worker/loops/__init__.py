"""Follows the conversations of a job, and detects those that repeat themselves.

A step is compared with the conversation's previous 24. A job whose only conversation is refused
fails unless it starts another within 30 s, or ten minutes while it computes. One that only repeats
the refused call is stopped within a minute. Every action of `--on-loop` except `ignore` also lowers
the conversation's priority at a rate limit.
"""
