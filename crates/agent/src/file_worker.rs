//! Runs the blocking file transfers on a thread, so that signals and output are not delayed.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;

use crate::files::Shares;
use crate::{command, disk};

const TRIM_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct FileWorker {
    requests: Sender<bool>,
    events: Receiver<io::Result<()>>,
}

impl FileWorker {
    /// Starts receiving the shares from `stream`. The worker announces each event with SIGCHLD.
    pub(crate) fn start(stream: UnixStream) -> Self {
        let (requests, request_receiver) = mpsc::channel();
        let (event_sender, events) = mpsc::channel();
        thread::spawn(move || {
            let announce = |event| {
                let _ = event_sender.send(event);
                let _ = kill(getpid(), Signal::SIGCHLD);
            };
            let result = (|| {
                let mut shares = Shares::receive(&stream)?;
                announce(Ok(()));
                while let Some(repeats_all) = next_request(&request_receiver) {
                    if repeats_all {
                        shares.mark_unsent();
                    }
                    // A file that is renamed during the scan would look deleted.
                    command::freeze_and_wait()?;
                    let result = shares.send_changes(&stream);
                    command::set_frozen(false)?;
                    result?;
                }
                Ok(())
            })();
            if result.is_err() {
                announce(result);
            }
        });
        Self { requests, events }
    }

    /// Requests one change set, which includes the earlier ones if `repeats_all` is set.
    pub(crate) fn sync(&self, repeats_all: bool) {
        let _ = self.requests.send(repeats_all); // A worker that has failed has reported its error.
    }

    /// Returns `Ok` once, when the shares are ready, and `Err` if a transfer fails.
    pub(crate) fn next_event(&self) -> Option<io::Result<()>> {
        self.events.try_recv().ok()
    }
}

/// Waits for a request, and keeps the page cache small in the meantime.
fn next_request(requests: &Receiver<bool>) -> Option<bool> {
    loop {
        match requests.recv_timeout(TRIM_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => disk::trim_cache(),
            result => return result.ok(),
        }
    }
}
