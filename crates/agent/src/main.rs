//! The guest agent of a Maxwell microVM. It is linked statically, so it runs in any image.
//!
//! The program has several roles: the guest's init process, `maxwell guest` inside the guest, the
//! server of `maxwell exec` and `maxwell cp` in a VM or a confined command, and a small placeholder
//! for a suspended VM on the host. Tests also run its file transfer alone.

#![allow(clippy::print_stderr, reason = "standard error is the guest's console")]

mod agent;
mod archive;
mod boot;
mod channel;
mod command;
mod disk;
mod exec;
mod file_worker;
mod files;
mod frame;
mod guest_cli;
mod inbound;
mod listeners;
mod loopback;
mod placeholder;
mod streams;
mod sys;
mod user;

use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::process::{self, ExitCode};

fn main() -> ExitCode {
    let args: Vec<OsString> = env::args_os().collect();
    let name = args.first().and_then(|program| Path::new(program).file_name());
    let result = match args.get(1..).unwrap_or_default() {
        rest if name.is_some_and(|name| name == "maxwell") => return guest_cli::main(rest),
        [role] if role == "exec" => return exec::main(),
        [role, rest @ ..] if role == "placeholder" => placeholder::run(rest),
        [role] if role == "files" => files::serve_standard_streams(),
        [role, rest @ ..] if role == "archive" => return archive::main(rest),
        _ if process::id() == 1 && name.is_some_and(|name| name == "init") => {
            boot::prepare_guest().and_then(|()| agent::Agent::new()?.run())
        }
        _ => Err(std::io::Error::other("this program is the init process of a Maxwell VM")),
    };
    // When init exits, the kernel panics and the monitor stops.
    let Err(error) = result;
    eprintln!("maxwell-vm-agent: {error}");
    ExitCode::FAILURE
}
