//! The event loop of the guest's init process, which serves the host's frames (see `frame`).
//!
//! The agent starts *quiescent*: it only handles frames, until WAKE. The host then describes the
//! command with ARGUMENT, VARIABLE, USER and START, and sends the job's files on the `FILES`
//! stream. `FileWorker` mounts them, after which `check_children` starts the command and finally
//! reports EXITED. QUIESCE freezes the command for a snapshot, until the next WAKE.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::time::{ClockId, clock_settime};

use crate::channel::Channel;
use crate::command::{self, Command};
use crate::file_worker::FileWorker;
use crate::frame::{self, Frame};
use crate::inbound;
use crate::listeners::Listeners;
use crate::streams::{FILES, STDERR, STDOUT, Streams};
use crate::sys::{self, PollSet};

const ORPHAN_POLL_MS: i32 = 50;

pub(crate) struct Agent {
    channel: Channel,
    streams: Streams,
    listeners: Listeners,
    command: Command,
    files: FileWorker,
    child_signals: SignalFd,
    /// Whether the host is taking a snapshot. No frame may be sent until it wakes the agent.
    is_quiescent: bool,
}

impl Agent {
    pub(crate) fn new() -> io::Result<Self> {
        let mask = SigSet::from(Signal::SIGCHLD);
        mask.thread_block()?;
        command::create_cgroup()?;
        crate::thrashing::guard()?;
        let (near, far) = UnixStream::pair()?;
        let mut streams = Streams::new();
        streams.add(FILES, OwnedFd::from(near).into())?;
        Ok(Self {
            channel: Channel::open()?,
            streams,
            listeners: Listeners::new()?,
            command: Command::default(),
            files: FileWorker::start(far),
            child_signals: SignalFd::with_flags(
                &mask,
                SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC,
            )?,
            is_quiescent: true,
        })
    }

    pub(crate) fn run(mut self) -> io::Result<Infallible> {
        loop {
            let poll = self.wait();
            self.channel.receive(&poll);
            let mut inbox = std::mem::take(&mut self.channel.inbox);
            let mut input = &inbox[..];
            while let Some(frame) = frame::decode(&mut input)? {
                self.handle(frame)?;
            }
            inbox.drain(..inbox.len() - input.len());
            self.channel.inbox = inbox;
            if !self.is_quiescent {
                self.streams.serve(&poll, &mut self.channel.outbox);
                if self.command.has_terminal {
                    self.streams.close_input_with_output(&mut self.channel.outbox);
                }
                self.listeners.serve(&poll, &mut self.streams, &mut self.channel.outbox)?;
                if poll.is_ready(&self.child_signals) || self.command.has_orphans() {
                    self.check_children();
                }
            }
            self.channel.flush();
        }
    }

    fn wait(&self) -> PollSet {
        let mut poll = PollSet::default();
        self.channel.register(&mut poll);
        if !self.is_quiescent {
            poll.add(&self.child_signals, libc::POLLIN);
            self.streams.register(&mut poll, &self.channel.outbox);
            self.listeners.register(&mut poll, &self.streams, &self.channel.outbox);
        }
        poll.wait(if self.command.has_orphans() { ORPHAN_POLL_MS } else { -1 });
        poll
    }

    fn handle(&mut self, mut frame: Frame) -> io::Result<()> {
        match frame.kind {
            frame::DATA | frame::EOF | frame::CREDIT | frame::RESET => {
                self.streams.receive(frame)?;
            }
            frame::WAKE => {
                // Every VM that starts from one snapshot has the same clock and generator state.
                let now = Duration::from_nanos(u64::from_le_bytes(frame.take()?));
                clock_settime(ClockId::CLOCK_REALTIME, now.into())?;
                sys::reseed_random(frame.take()?)?;
                command::set_frozen(false)?;
                self.is_quiescent = false;
                self.channel.outbox.push(frame::READY, frame::VERSION, &[]);
            }
            frame::QUIESCE => {
                command::set_frozen(true)?;
                // A restore that fails before WAKE must leave the disk as the snapshot expects it.
                nix::unistd::sync();
                self.is_quiescent = true;
                self.channel.outbox.push(frame::QUIESCED, 0, &[]);
            }
            frame::ARGUMENT => self.command.add_argument(frame.payload),
            frame::VARIABLE => self.command.add_variable(frame.payload),
            frame::USER => self.command.set_user(frame)?,
            frame::LISTEN => self.listeners.listen(frame, &self.command)?,
            frame::START => self.command.configure(frame, &mut self.streams)?,
            frame::CONNECT => {
                let outbox = &mut self.channel.outbox;
                inbound::connect(frame, &mut self.command, &mut self.streams, outbox)?;
            }
            frame::SIGNAL => self.command.signal(frame)?,
            frame::RESIZE => {
                let rows = u16::from_le_bytes(frame.take()?);
                let columns = u16::from_le_bytes(frame.take()?);
                for output in [STDOUT, STDERR].into_iter().filter_map(|id| self.streams.file(id)) {
                    sys::set_window_size(output, rows, columns);
                }
            }
            frame::SYNC => self.files.sync(frame.argument != 0),
            _ => return Err(frame::malformed()),
        }
        Ok(())
    }

    fn check_children(&mut self) {
        let outbox = &mut self.channel.outbox;
        while let Ok(Some(_)) = self.child_signals.read_signal() {}
        while let Some(event) = self.files.next_event() {
            match event {
                // The host sends START before the files.
                Ok(()) => self.command.start(outbox),
                Err(error) => outbox.push(frame::FILES_FAILED, 0, error.to_string().as_bytes()),
            }
        }
        if let Some(exit) = self.command.reap(outbox) {
            while self.listeners.forward_result(outbox) {}
            outbox.push(frame::EXITED, 0, &exit);
        }
    }
}
