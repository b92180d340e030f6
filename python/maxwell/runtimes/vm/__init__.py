"""MicroVMs: images, monitors, snapshots and the host side of the guest agent."""
