"""MicroVMs: images, monitors, snapshots and the host side of the guest agent.

A VM is a command: the supervisor starts a `runner`, so the auction, the freezer and the meters see
an ordinary process tree. Pausing through the monitor would break vsock in Firecracker 1.16.1.

The guest's init process is the *agent* (`crates/agent`). The command can take it over, so the
runner trusts nothing that it receives. The guest has no network device, which would need privileges
and expose more of the host's kernel. A tenant's variables apply only in the guest, because no list
of dangerous ones is complete. Snapshots hold all memory, because tracking dirty pages would slow
the guest.

The *monitor* is QEMU or Firecracker. A *template* is the snapshot of a freshly booted VM, and a
*checkpoint* that of a running command. A *share* is a host directory that is copied in, on a
read-only drive called the *base*. The agent returns the changes to it in *change sets*.
"""
