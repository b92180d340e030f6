//! The supervisor's connection to a VM's runner. `maxwell.runtimes.vm.runner` lists the messages.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;

use crate::channel::{Channel, REPORT_BYTES_MAX};
use crate::erasure::{ErasureMeter, Method};
use crate::protocol::runner_event;
use crate::sockets;
use crate::sys;

/// Tells the runner to send SIGTERM to every process in the guest. The monitor receives nothing.
pub(crate) const WARNING_SIGNAL: i32 = libc::SIGPWR;

/// Does nothing unless it has been opened, and after the runner has closed its end.
#[derive(Default)]
pub(crate) struct RunnerLink(Option<OwnedFd>);

impl RunnerLink {
    /// Returns the link and the runner's end of it.
    pub(crate) fn open() -> io::Result<(Self, OwnedFd)> {
        let (own, runner) = sockets::packet_pair()?;
        sys::set_nonblocking(&own)?;
        Ok((Self(Some(own)), runner))
    }

    pub(crate) fn socket(&self) -> Option<&OwnedFd> {
        self.0.as_ref()
    }

    pub(crate) fn send(&self, request: &[u8]) {
        if let Some(socket) = &self.0 {
            let _ = sockets::send(socket, request); // The supervisor reports the runner's exit.
        }
    }

    /// Relays the reports that have arrived, and applies them to `erasure`; returns whether any had.
    pub(crate) fn relay(&mut self, channel: &mut Channel, erasure: &mut ErasureMeter) -> bool {
        let mut has_relayed = false;
        while let Some(socket) = &self.0 {
            let mut report = Vec::new();
            match sys::read_into(socket, &mut report, REPORT_BYTES_MAX)
                .map_err(|error| error.kind())
            {
                Ok(1..) => {}
                Err(ErrorKind::WouldBlock) => break,
                Err(ErrorKind::ConnectionReset) => {} // The runner exited with a request unread.
                _ => self.0 = None,
            }
            match runner_event(&report) {
                None => continue,
                Some("suspending" | "stopping") => {
                    erasure.method = Method::Resident { is_counting: false };
                    continue;
                }
                Some("running" | "suspend_failed") => {
                    erasure.method = Method::Resident { is_counting: true }
                }
                Some("suspended") => erasure.held_bytes = 0,
                Some(_) => {}
            }
            channel.relay(&report);
            has_relayed = true;
        }
        has_relayed
    }
}
