"""Runs Linux commands on an energy budget, metering their whole process trees.

A supervisor process (`keeper`) starts the command and tracks its descendants with cgroups
(`groups`) or as a child subreaper (`tree`). Maxwell does the accounting (`account`), enforces
limits (`life`) and bills model calls (`calls`). The two communicate over pipes (`wire`). If either
is killed, the process tree is killed too.
"""
