//! The guest agent of a Maxwell microVM. It is linked statically, so it runs in any image.
//!
//! The program has several roles: the guest's init process, `maxwell guest` in any job, the
//! server of `maxwell exec` in a VM or a confined command, the tools that the node runs through that
//! server, and a small placeholder for a suspended VM on the host. Tests also run its file transfer
//! alone.

#![allow(clippy::print_stderr, reason = "standard error is the guest's console")]

mod accounts;
mod agent;
mod archive;
mod boot;
mod build;
mod channel;
mod command;
mod disk;
mod exec;
mod file;
mod file_worker;
mod files;
mod frame;
mod guest_cli;
mod idle;
mod inbound;
mod listeners;
mod loopback;
mod placeholder;
mod port;
mod proxy;
mod streams;
mod sys;
mod thrashing;
mod user;

use std::env;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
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
        [role, rest @ ..] if role == "archive" => return finish(archive::run(rest)),
        [role, rest @ ..] if role == "file" => return finish(file::run(rest)),
        [role, rest @ ..] if role == "build" => return finish(build::run(rest)),
        [role] if role == "commands" => return finish(exec::detached::list()),
        [role] if role == "idle" => return finish(idle::run()),
        [role, port] if role == "port" => return finish(port::run(&port.to_string_lossy())),
        [role, name] if role == "add-user" => {
            return finish(accounts::add_user(&name.to_string_lossy()));
        }
        _ if process::id() == 1 && name.is_some_and(|name| name == "init") => {
            boot::prepare_guest().and_then(|()| agent::Agent::new()?.run())
        }
        _ => Err(io::Error::other("this program is the init process of a Maxwell VM")),
    };
    // When init exits, the kernel panics and the monitor stops.
    let Err(error) = result;
    eprintln!("maxwell-vm-agent: {error}");
    ExitCode::FAILURE
}

/// Reports the result of a tool. `node/http/agent_tool.py` interprets the exit status.
fn finish(result: io::Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::from(match error.kind() {
        ErrorKind::NotFound => 2,
        ErrorKind::InvalidFilename
        | ErrorKind::InvalidInput
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory => 3,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => 4,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => 5,
        ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty => 6,
        ErrorKind::ConnectionRefused => 7,
        _ => 1,
    })
}
