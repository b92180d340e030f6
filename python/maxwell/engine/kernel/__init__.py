"""The kernel scheduler: runs the auction for Linux commands in a sched_ext BPF program.

The program decides each slice and measures its cost, but credits stay in user space, so
conservation and receipts work as with the freezer. It stops a job when its purse would be empty or
its cluster lease expires. CPU time that it misses, as of real-time threads, is billed from
`cpu.stat` at the floor price.

Each CPU has its own auction, because a shared one would need a global lock. An account's rate is
divided among the CPUs on which it bids, and all threads of a job share a slice of about 3 ms, so
more jobs, forking and sleeping gain nothing. A waking job that outbids the winner forces a new
auction at once. On more than four CPUs, shares follow the rates only on average. All CPUs have the
same price, whatever their speed. The Wasm guests and the commands of one account can set each
other's price.

Linux ejects a scheduler that leaves a task waiting for 30 s, and a waiting task may hold a kernel
lock. System tasks therefore run first until they are 20 ms ahead of jobs. A thread that has waited
2 to 4 s, or wakes from uninterruptible sleep, can get an *advance*: a brief turn that its account
repays, and that does not count towards `cores`.
"""
