"""Runs the thermal controller on simulated hardware (the *plant*), in a simulator or over UDP.

A node prices energy by its temperature, and processes move to cheaper nodes. A process bids at most
its *value*; both are kept as logarithms of their ratio to the cost. An overheating node is in
*distress*: peers *offer* it capacity, and it *evacuates* its processes by *forced* moves or
*freezes* them. A move *bounces* if its target refuses it. The *guard* is a node's own throttle.
"""
