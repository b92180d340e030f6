"""NATS and JetStream connectivity.

A host that is repeated in `maxwell cluster init` gets further names and ports.
"""
