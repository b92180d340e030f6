//! Linux baselines for the sandbox benchmarks.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use crate::output::{Baseline, Cost, Plan, measure};

/// Measures half a one-byte round trip between two threads on one core: one context switch and two
/// system calls.
pub fn thread_switch(plan: &Plan) -> Baseline {
    let (client, server) = UnixStream::pair().expect("a socket pair");
    let allowed = rustix::thread::sched_getaffinity(None).expect("an affinity");
    let first = (0..rustix::thread::CpuSet::MAX_CPU).find(|&core| allowed.is_set(core));
    let mut one = rustix::thread::CpuSet::new();
    one.set(first.expect("a core to run on"));
    let pin = move || {
        let _ = rustix::thread::sched_setaffinity(None, &one);
    };
    pin();
    let echo = std::thread::spawn(move || {
        pin();
        let mut byte = [0];
        // Ends when the other side closes.
        while (&server).read_exact(&mut byte).and_then(|()| (&server).write_all(&byte)).is_ok() {}
    });
    let mut byte = [0];
    let round = measure(plan, || {
        (&client).write_all(&byte).and_then(|()| (&client).read_exact(&mut byte)).expect("an echo");
    });
    drop(client);
    echo.join().expect("the echo ends");
    let _ = rustix::thread::sched_setaffinity(None, &allowed);
    Baseline {
        name: "Linux, switch between two threads of one core over a socket pair",
        cost: Cost { wall: round.wall / 2.0, cpu: round.cpu / 2.0 },
    }
}

/// Measures spawning and waiting for `/bin/true`.
pub fn process(plan: &Plan) -> Baseline {
    let cost = measure(plan, || {
        let mut command = Command::new("/bin/true");
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let status = command.status().expect("/bin/true starts");
        assert!(status.success(), "/bin/true succeeds");
    });
    Baseline { name: "Linux, start and wait for /bin/true", cost }
}
