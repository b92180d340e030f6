"""Cells: the worker processes, one per core, that run the auction.

A cell runs its Wasm guests as futures on one thread. A thread per guest would cost more memory and
two thread switches per slice. Each guest reserves 4 GiB of address space, because bounds checks
would change its cost. Short slices waste CPU caches and long ones make shares uneven, so an auction
sells at most 1 ms, and a guest accumulates its wins. A guest that wakes runs on its first win.

Commands share one auction for all cores. With an auction per core, a job's share would depend on
its neighbours, and with gang scheduling, the most contested core would limit all the others.

A lowered urgency reduces a bid's weight, but not the bid itself below the reserve price, because
the process could then never run to raise its urgency again.
"""
