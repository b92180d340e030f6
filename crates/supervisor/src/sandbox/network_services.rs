//! The signal proxy's child that serves a sandbox's allowed hosts and published ports.
//!
//! `maxwell.runtimes.command.confine.network_services` is that process, and describes its link.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use super::{LISTENING, STARTED};
use crate::launch::{c_strings, own_environment, spec_file};
use crate::protocol::Sandbox;
use crate::sockets;
use crate::sys::{self, Pid};

pub(super) struct NetworkServices {
    pid: Pid,
    link: OwnedFd,
}

impl NetworkServices {
    /// Starts the process if the sandbox needs it, and waits until it has the published ports.
    pub(super) fn start(sandbox: &Sandbox, control: &OwnedFd) -> io::Result<Option<Self>> {
        let argv = c_strings(&sandbox.services_argv)?;
        let Some(program) = argv.first() else { return Ok(None) };
        let (link, remote) = sockets::packet_pair()?;
        let (input, null) = (spec_file(&sandbox.services_input)?, File::create("/dev/null")?);
        let environ = own_environment()?;
        let pid = sys::fork()?;
        if pid == 0 {
            sys::die_with_parent();
            let [input, null] = [&input, &null].map(AsRawFd::as_raw_fd);
            if sys::renumber(&[input, null, null, remote.as_raw_fd(), control.as_raw_fd()]).is_ok()
            {
                sys::execute(program, &argv, &environ);
            }
            sys::exit(127);
        }
        drop(remote);
        let mut errno = Vec::new();
        sockets::receive(&link, &mut errno, 1);
        match errno.first().map_or(libc::EIO, |&number| number.into()) {
            0 => Ok(Some(Self { pid, link })),
            number => Err(io::Error::from_raw_os_error(number)),
        }
    }

    /// Passes on listeners in the sandbox's network namespace.
    pub(super) fn add(&self, listeners: &[OwnedFd]) {
        for listener in listeners {
            let _ = sockets::send_descriptors(&self.link, &[LISTENING], &[listener.as_raw_fd()]);
        }
    }

    /// Lets it accept connections.
    pub(super) fn open(&self) {
        let _ = sockets::send_descriptors(&self.link, &[STARTED], &[]);
    }

    /// Waits until the clients have the data that the command sent before it exited.
    pub(super) fn finish(self) {
        drop(self.link);
        let _ = sys::wait(self.pid, 0);
    }
}

impl AsRawFd for NetworkServices {
    fn as_raw_fd(&self) -> RawFd {
        self.link.as_raw_fd()
    }
}
