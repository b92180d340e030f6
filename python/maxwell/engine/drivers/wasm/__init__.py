"""The driver for WebAssembly modules: compilation, code cache, directories and stdio.

For the erasure tax, the allocators of Rust, Zig's libc and AssemblyScript, dlmalloc, emmalloc and
any with `malloc_usable_size` are recognised by name. A timer preempts a timed guest, typically
within tens of microseconds. Initialising memory and unwinding an exception cannot be interrupted,
so the guest pays for such an overrun from its later slices.
"""
