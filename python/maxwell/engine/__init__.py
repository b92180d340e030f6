"""The engine that schedules, meters and bills a node's processes, and its subsystems."""
