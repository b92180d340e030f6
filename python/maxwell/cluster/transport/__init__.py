"""NATS and JetStream connectivity."""
