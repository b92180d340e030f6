//! Replaces the host's runner while its VM is on disk, so that the job holds almost no memory.
//!
//!     maxwell-vm-agent placeholder CONTROL_FD REPORT_FD PROGRAM [ARGUMENT...]
//!
//! Copies the report to the control socket, waits for a request there, and executes the program,
//! which inherits all descriptors and the signal mask.

use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;

use crate::sys::{self, PollSet};

pub(crate) fn run(args: &[OsString]) -> io::Result<Infallible> {
    let invalid = || io::Error::other("invalid placeholder arguments");
    let open = |number: &OsString| -> io::Result<File> {
        let fd: u16 = number.to_str().and_then(|text| text.parse().ok()).ok_or_else(invalid)?;
        Ok(sys::inherited(fd.into()).try_clone_to_owned()?.into())
    };
    let [control, report, argv @ ..] = args else { return Err(invalid()) };
    let (mut control, mut message) = (open(control)?, Vec::new());
    open(report)?.read_to_end(&mut message)?;
    control.write_all(&message)?;
    loop {
        let mut poll = PollSet::default();
        poll.add(&control, libc::POLLIN);
        poll.wait(-1);
        if poll.is_ready(&control) {
            break;
        }
    }
    let argv = argv.iter().map(|arg| CString::new(arg.as_bytes()));
    let argv = argv.collect::<Result<Vec<_>, _>>()?;
    let Err(error) = nix::unistd::execv(argv.first().ok_or_else(invalid)?, &argv);
    Err(error.into())
}
