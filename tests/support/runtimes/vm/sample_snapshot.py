"""The command and the machine of a sample snapshot."""

from maxwell.runtimes.vm.spec import Backend, GuestCommand, Machine

BACKEND = Backend(
    monitor="qemu", accelerator="kvm", executable="/q", version="7.2.1", cpu="a", tsc_khz=3_000_000
)
MACHINE = Machine(
    backend=BACKEND,
    kernel="/k",
    initramfs="/i",
    boot_digest="sha256:00",
    root="/r",
    image_digest="sha256:01",
    memory_mib=256,
    vcpus=1,
)
COMMAND = GuestCommand(argv=("cat", "caf\udce9"), environ={"A": "é"}, cwd="/w", memory_max_bytes=1)
