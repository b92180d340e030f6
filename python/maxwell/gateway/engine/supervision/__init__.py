"""Starts the gateway's workers, and assigns jobs to them.

After a crash of the engine, a worker reads the replies in flight for up to an hour, or ten minutes
under Maxwell's systemd unit, and leaves their usage in `late-usage` in the state directory. That
does not correct the limits of a restarted cluster job, or of a conversation that has continued.
"""
