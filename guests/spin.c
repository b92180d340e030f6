/* spin: an infinite loop with no libc, imports or output. Used to measure how quickly the kernel
 * can stop a guest that never yields or calls the host. */
static volatile unsigned spins;

__attribute__((export_name("_start"))) void _start(void) {
    for (;;) spins = spins + 1;
}
