"""Describes a batch and its tasks as text, tables and plots.

A row, which is a task in one variant and repetition, is called a *run* here. A call's cost is
*unconfirmed* if its usage is unknown, so that its whole reservation was charged.
"""
