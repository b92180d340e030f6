"""Connects nodes through NATS, and stores their rows in JetStream, its persistent streams.

A *bundle* is the directory of credentials that `maxwell cluster init` writes for one machine.
"""
