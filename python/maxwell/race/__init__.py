"""Races: many trials of a program share one budget, and the most promising trial runs.

`policy` chooses the trial. Gain per joule alone was no better than equal shares, because poor
trials improve fastest. While a target is unmet and no trial is queued, a stopped trial can restart
once. Without a target, or with a judge, stops are final, which is why weak trials may run halfway.

A trial is paused with a bid below the reserve price. All trials bid as one account, so a trial that
prints false values takes nothing from other tenants.
"""
