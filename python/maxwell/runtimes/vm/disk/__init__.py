"""The drives of a VM: its writable disk, and the image of the directories that it received.

The image and the directories are read-only, and the guest writes to overlays on its disk. The host
never parses that disk, because a guest could attack the parser; `files` receives the changes. If a
VM ends before that, its disk is kept, and a `recovery` boots another VM to send them.
"""
