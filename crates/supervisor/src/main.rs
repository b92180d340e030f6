//! Starts, meters and kills the process trees of Maxwell's commands.
//!
//!     maxwell-supervisor command CHANNEL_FD
//!     maxwell-supervisor fork-server CONTROL_FD METER USAGE_PREFIX
//!     maxwell-supervisor forked CHANNEL_FD PID LINK_FD MAXWELL_PID USAGE_PREFIX [CGROUP...]
//!     maxwell-supervisor init CONTROL_FD PORT SOCKET PROXY_PORTS COMMAND...
//!
//! Each command has its own supervisor process, which adopts the command's orphans. Its parent
//! cleans up if it crashes: a watchdog for a standalone command, or the fork server of a fleet or
//! node. `maxwell.runtimes.command.handle` is the other end of the channel. No process has a second
//! thread. *Maxwell* means that Python process, and a *runner* is the process that runs a VM.

mod cgroup;
mod cgroup_delegation;
mod cgroup_memory;
mod cgroup_parents;
mod channel;
mod erasure;
mod exec_commands;
mod fork_server;
mod host_kills;
mod kernel_files;
mod launch;
mod memory;
mod output;
mod pacing;
mod priority;
mod process_tree;
mod protocol;
mod runner_link;
mod sampler;
mod sandbox;
mod shared_process;
mod signals;
mod sockets;
mod supervisor;
mod sys;
mod systemd_scope;
mod tree;
mod watchdog;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

fn run(arguments: &[OsString]) -> io::Result<()> {
    let usage = || io::Error::other("this program is started by Maxwell");
    let [mode, descriptor, rest @ ..] = arguments else { return Err(usage()) };
    let descriptor = descriptor.to_str().and_then(|text| text.parse().ok()).ok_or_else(usage)?;
    let socket = sys::inherit(descriptor)?;
    match (mode.to_str(), rest) {
        (Some("command"), []) => watchdog::run(socket),
        (Some("fork-server"), [meter, usage_prefix]) => {
            fork_server::run(socket, &meter.to_string_lossy(), usage_prefix)
        }
        (Some("forked"), _) => shared_process::supervise_fork(socket, rest).ok_or_else(usage),
        (Some("init"), _) => sandbox::init::run(socket, rest),
        _ => Err(usage()),
    }
}

fn main() -> ExitCode {
    let Err(error) = run(&std::env::args_os().skip(1).collect::<Vec<_>>()) else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(io::stderr(), "maxwell-supervisor: {error}");
    ExitCode::FAILURE
}
