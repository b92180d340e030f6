//! The standard streams of the command: three pipes, or one pseudoterminal.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::termios::{InputFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{Pid, tcgetpgrp};

use crate::streams::{STDERR, STDOUT};
use crate::sys::{self, PollSet};

const READ_BYTES: usize = 64 << 10;
/// More than the buffers of a pseudoterminal hold.
const TERMINAL_BYTES_MAX: usize = 1 << 20;
const CTRL_D: u8 = 4;

#[derive(Default)]
pub(super) struct Stdio {
    input: Option<File>,
    /// The Ctrl-D keys that `end_input` queues for a terminal, and that `finish_input` writes.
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
    pub(super) fn pipes(command: &mut Command, owner: Option<u32>) -> io::Result<Self> {
        let (stdin, stdout, stderr) = (io::pipe()?, io::pipe()?, io::pipe()?);
        for pipe in [stdin.0.as_fd(), stdout.0.as_fd(), stderr.0.as_fd()] {
            owner.map_or(Ok(()), |_| fchown(pipe, owner, None))?; // For `/dev/stdout`.
        }
        command.stdin(stdin.0).stdout(stdout.1).stderr(stderr.1);
        let outputs = vec![(STDOUT, nonblocking(stdout.0)?), (STDERR, nonblocking(stderr.0)?)];
        Ok(Self::new(nonblocking(stdin.1)?, outputs))
    }

    pub(super) fn terminal(command: &mut Command, owner: Option<u32>) -> io::Result<Self> {
        let nix::pty::OpenptyResult { master, slave } = nix::pty::openpty(None, None)?;
        for fd in [&master, &slave] {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        }
        owner.map_or(Ok(()), |_| fchown(&slave, owner, None))?;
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

    pub(super) fn is_terminal(&self) -> bool {
        self.master.is_some()
    }

    pub(super) fn is_input_open(&self) -> bool {
        self.input.is_some() && !self.has_input_ended
    }

    /// Writes without blocking, and returns the number of bytes that the command has accepted.
    pub(super) fn write_input(&mut self, data: &[u8]) -> usize {
        let count = if self.has_input_ended { 0 } else { self.write(data) };
        if let Some(last) = data[..count].last() {
            self.is_inside_line = !matches!(last, b'\n' | b'\r');
        }
        count
    }

    fn write(&mut self, data: &[u8]) -> usize {
        let Some(mut input) = self.input.as_ref().filter(|_| !data.is_empty()) else { return 0 };
        input.write(data).unwrap_or_else(|error| {
            self.input.take_if(|_| error.kind() != ErrorKind::WouldBlock);
            0
        })
    }

    /// Closes an input that has ended, once a terminal has accepted the keys for that.
    pub(super) fn finish_input(&mut self) {
        let count = self.write(&self.unwritten.clone());
        self.unwritten.drain(..count);
        self.input.take_if(|_| self.has_input_ended && self.unwritten.is_empty());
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

    pub(super) fn register(&self, poll: &mut PollSet, has_input: bool, may_read: bool) {
        if let Some(input) = self.input.as_ref().filter(|_| has_input || !self.unwritten.is_empty())
        {
            poll.add(input, libc::POLLOUT);
        }
        for (_, output) in self.outputs.iter().filter(|_| may_read) {
            poll.add(output, libc::POLLIN);
        }
    }

    pub(super) fn read_output(&mut self, poll: &PollSet, emit: &mut impl FnMut(u32, &[u8])) {
        self.outputs.retain(|(stream, output)| {
            if poll.is_ready(output) {
                match read(output, &mut self.buffer) {
                    None => return false,
                    Some([]) => {}
                    Some(data) => emit(*stream, data),
                }
            }
            true
        });
    }

    /// Reads all that an exited command wrote, although a background process may keep writing.
    pub(super) fn read_buffered_output(&mut self, emit: &mut impl FnMut(u32, &[u8])) {
        for (stream, output) in &self.outputs {
            let capacity = fcntl(output, FcntlArg::F_GETPIPE_SZ);
            let mut rest = capacity.map_or(TERMINAL_BYTES_MAX, |size| size.unsigned_abs() as usize);
            while rest > 0
                && let Some(data @ [_, ..]) = read(output, &mut self.buffer)
            {
                emit(*stream, data);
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
            self.register(&mut poll, false, true);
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
