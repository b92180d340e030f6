"""The base classes of `HeatNode`. Each layer depends only on the layers below it.

From the bottom: packet signing and sending, local host state, detection of false reports, gossip,
price-driven migration, offers to overheating peers, and evacuation of the local node.
"""
