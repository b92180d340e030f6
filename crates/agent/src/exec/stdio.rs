//! The standard streams of the command: three pipes, or one pseudoterminal.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::termios::{InputFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{Pid, tcgetpgrp};

use crate::frame::{self, Outbox};
use crate::streams::{STDERR, STDIN, STDOUT};
use crate::sys::{self, PollSet};

/// The input that the host may send without further credit.
const WINDOW_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;
/// More than the buffers of a pseudoterminal hold.
const TERMINAL_BYTES_MAX: usize = 1 << 20;
const CTRL_D: u8 = 4;

#[derive(Default)]
pub(super) struct Stdio {
    input: Option<File>,
    unwritten: Vec<u8>,
    has_input_ended: bool,
    is_inside_line: bool,
    outputs: Vec<(u32, File)>,
    buffer: Vec<u8>,
    master: Option<OwnedFd>,
    /// Keeps the terminal usable for a command that closes it and opens `/dev/tty` later.
    slave: Option<OwnedFd>,
}

impl Stdio {
    pub(super) fn pipes(command: &mut Command) -> io::Result<Self> {
        let (stdin, stdout, stderr) = (io::pipe()?, io::pipe()?, io::pipe()?);
        command.stdin(stdin.0).stdout(stdout.1).stderr(stderr.1);
        let outputs = vec![(STDOUT, nonblocking(stdout.0)?), (STDERR, nonblocking(stderr.0)?)];
        Ok(Self::new(nonblocking(stdin.1)?, outputs))
    }

    pub(super) fn terminal(command: &mut Command) -> io::Result<Self> {
        let nix::pty::OpenptyResult { master, slave } = nix::pty::openpty(None, None)?;
        for fd in [&master, &slave] {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        }
        let mut settings = tcgetattr(&slave)?;
        settings.input_flags |= InputFlags::IUTF8;
        tcsetattr(&slave, SetArg::TCSANOW, &settings)?;
        command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave.try_clone()?);
        let outputs = vec![(STDOUT, nonblocking(master.try_clone()?)?)];
        let streams = Self::new(nonblocking(master.try_clone()?)?, outputs);
        Ok(Self { master: Some(master), slave: Some(slave), ..streams })
    }

    fn new(input: File, outputs: Vec<(u32, File)>) -> Self {
        Self { input: Some(input), outputs, buffer: vec![0; READ_BYTES], ..Self::default() }
    }

    pub(super) fn resize(&self, (rows, columns): (u16, u16)) {
        if let Some(master) = &self.master {
            sys::set_window_size(master, rows, columns);
        }
    }

    pub(super) fn foreground_group(&self) -> Option<Pid> {
        tcgetpgrp(self.master.as_ref()?).ok().filter(|group| group.as_raw() > 1)
    }

    /// Lets the terminal's output end when the last process closes it.
    pub(super) fn release_terminal(&mut self) {
        self.slave = None;
    }

    pub(super) fn queue_input(&mut self, data: &[u8]) -> io::Result<()> {
        if self.has_input_ended || self.unwritten.len() + data.len() > WINDOW_BYTES {
            return Err(frame::malformed());
        }
        self.unwritten.extend_from_slice(data);
        self.is_inside_line = !matches!(data.last(), Some(b'\n' | b'\r'));
        Ok(())
    }

    pub(super) fn end_input(&mut self) {
        if !std::mem::replace(&mut self.has_input_ended, true) && self.master.is_some() {
            // Inside a line, the first Ctrl-D only delivers the line.
            self.unwritten.extend(&[CTRL_D; 2][..=usize::from(self.is_inside_line)]);
        }
    }

    pub(super) fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    pub(super) fn register(&self, poll: &mut PollSet, outbox: &Outbox) {
        if let Some(input) = self.input.as_ref().filter(|_| !self.unwritten.is_empty()) {
            poll.add(input, libc::POLLOUT);
        }
        for (_, output) in self.outputs.iter().filter(|_| !outbox.is_full()) {
            poll.add(output, libc::POLLIN);
        }
    }

    /// Moves data in both directions without blocking.
    pub(super) fn transfer(&mut self, poll: &PollSet, outbox: &mut Outbox) {
        if let Some(mut input) = self.input.as_ref().filter(|_| !self.unwritten.is_empty()) {
            match input.write(&self.unwritten) {
                Ok(count) => {
                    self.unwritten.drain(..count);
                    if count > 0 && !self.has_input_ended {
                        outbox.push(frame::CREDIT, STDIN, &frame::length_field(count));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => {
                    self.input = None;
                    outbox.push(frame::RESET, STDIN, &[]);
                }
            }
        }
        if self.has_input_ended && self.unwritten.is_empty() {
            self.input = None;
        }
        self.outputs.retain(|(stream, output)| {
            if poll.is_ready(output) {
                match read(output, &mut self.buffer) {
                    None => return false,
                    Some([]) => {}
                    Some(data) => outbox.push(frame::DATA, *stream, data),
                }
            }
            true
        });
    }

    /// Sends all that an exited command wrote, although a background process may keep writing.
    pub(super) fn send_buffered_output(&mut self, outbox: &mut Outbox) {
        for (stream, output) in &self.outputs {
            let capacity = fcntl(output, FcntlArg::F_GETPIPE_SZ);
            let mut rest = capacity.map_or(TERMINAL_BYTES_MAX, |size| size.unsigned_abs() as usize);
            while rest > 0
                && let Some(data @ [_, ..]) = read(output, &mut self.buffer)
            {
                outbox.push(frame::DATA, *stream, data);
                rest = rest.saturating_sub(data.len());
            }
        }
    }

    pub(super) fn discard_available_output(&mut self) {
        self.outputs.retain(|(_, output)| read(output, &mut self.buffer).is_some());
    }

    /// Reads until background processes have closed their output, to spare them a SIGPIPE.
    pub(super) fn discard_output(mut self) {
        self.input = None;
        self.release_terminal();
        while self.has_output() {
            let mut poll = PollSet::default();
            self.register(&mut poll, &Outbox::default());
            poll.wait(-1);
            self.discard_available_output();
        }
    }
}

fn nonblocking(fd: impl Into<OwnedFd>) -> io::Result<File> {
    let file = File::from(fd.into());
    sys::set_nonblocking(&file)?;
    Ok(file)
}

/// Returns the available bytes, or `None` at the end of the output.
fn read<'a>(mut output: &File, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
    match output.read(buffer) {
        Ok(count @ 1..) => Some(&buffer[..count]),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Some(&[]),
        _ => None,
    }
}
