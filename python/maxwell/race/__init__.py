"""Races: many trials of a program share one budget, and the most promising trial runs.

A trial prints *values* of a metric, which are multiplied by the race's `sign` so that lower is
always better. It runs in *turns*, which `policy` gives out, and its *effort* is their energy.
Between turns it is paused with a bid below the reserve price, but stays *resident* and pays rent.

Choosing by gain per joule alone was no better than equal shares, because poor trials improve
fastest. While a target is unmet and no trial is queued, a stopped trial can restart once. Without a
target, or with a judge, stops are final, which is why weak trials may run halfway. All trials bid
as one account, so a trial that prints false values takes nothing from other tenants.
"""
