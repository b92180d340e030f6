//! The sandbox's end of `maxwell cp`: moves a tar archive over standard input or output.
//!
//! It runs as the job's user inside the sandbox, so a symlink leads only where the job can go.

mod pack;
mod staged;
mod unpack;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;

use pack::Source;
use unpack::Destination;

/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 << 10;

/// Runs `archive MODE PATH`. `daemon/http/job_archive.py` interprets the exit status.
pub(crate) fn main(args: &[OsString]) -> ExitCode {
    let Err(error) = run(args) else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::from(match error.kind() {
        ErrorKind::NotFound => 2,
        ErrorKind::InvalidFilename
        | ErrorKind::InvalidInput
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory
        | ErrorKind::PermissionDenied
        | ErrorKind::ReadOnlyFilesystem => 3,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => 4,
        _ => 1,
    })
}

fn run(args: &[OsString]) -> io::Result<()> {
    let [mode, path] = args else { return Err(io::Error::other("usage: archive MODE PATH")) };
    let path = Path::new(path);
    // `Stdout` would search the archive for line ends.
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    match mode.to_str() {
        Some("get") => pack::pack(path, Source::Entry, output),
        Some("get-follow") => pack::pack(path, Source::LinkTarget, output),
        Some("get-file") => pack::pack(path, Source::File, output),
        Some("put") => unpack::unpack(path, Destination::Directory, io::stdin()),
        Some("put-rename") => unpack::unpack(path, Destination::NewName, io::stdin()),
        Some("put-file") => unpack::unpack(path, Destination::File, io::stdin()),
        _ => Err(io::Error::other("unknown archive mode")),
    }
}

/// Returns a function that adds a path to an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let text = error.to_string();
        let reason = text.split(" (os error").next().unwrap_or_default();
        io::Error::new(error.kind(), format!("{}: {reason}", path.display()))
    }
}

fn special_file() -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, "Is a FIFO, socket or device")
}

/// Turns a missing file into `None`.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
