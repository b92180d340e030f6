//! The sandbox's end of `maxwell cp`: moves a tar archive over standard input or output.
//!
//! It runs as the job's user inside the sandbox, so a symlink leads only where the job can go.

pub(crate) mod pack;
pub(crate) mod staged;
mod unpack;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::path::Path;

use pack::Source;
use unpack::Destination;

/// The capacity of a pipe.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// Runs `archive MODE PATH`.
pub(crate) fn run(args: &[OsString]) -> io::Result<()> {
    let [mode, path] = args else { return Err(io::Error::other("usage: archive MODE PATH")) };
    let path = Path::new(path);
    let output = raw_stdout()?;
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

/// Returns standard output without the search for line ends that `Stdout` makes.
pub(crate) fn raw_stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Returns a function that adds a path to an error.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let text = error.to_string();
        let reason = text.split(" (os error").next().unwrap_or_default();
        io::Error::new(error.kind(), format!("{}: {reason}", path.display()))
    }
}

pub(crate) fn special_file() -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, "Is a FIFO, socket or device")
}

/// Turns a missing file into `None`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
