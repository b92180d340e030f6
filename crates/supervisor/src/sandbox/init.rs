//! The first process of a sandbox, which starts the command and reports its state.
//!
//!     maxwell-supervisor init CONTROL_FD PORT SOCKET PROXY_PORTS COMMAND...
//!
//! Connections to 127.0.0.1:PORT are relayed to the gateway's Unix SOCKET; port 0 disables that.
//! Listeners on the comma-separated PROXY_PORTS are passed to the host, which serves the allowed
//! hosts. This process holds no secrets or privileges, because the command can control it.

use std::ffi::{CString, OsString};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use libc::c_int;

use super::exec_servers::ExecServers;
use super::gateway_relay::GatewayRelay;
use super::{CREATE_SOCKET, SIGNAL_COMMAND, SIGNAL_GROUP, START_EXEC, STREAMS, byte, fork};
use super::{EXITED, FAILED, KILLED, LISTENING, STARTED, STOPPED};
use crate::launch::{execute, own_environment};
use crate::signals::{self, SignalEvents, SignalSet};
use crate::sockets;
use crate::sys::{self, Pid, readable};

struct Init {
    /// `None` once the signal proxy has exited.
    control: Option<OwnedFd>,
    command: Pid,
    exec_servers: ExecServers,
    is_stop_requested: bool,
    has_exited: bool,
}

/// Runs the command until all of its descendants have exited.
pub(crate) fn run(control: OwnedFd, arguments: &[OsString]) -> io::Result<()> {
    let [port, socket, proxy_ports, command @ ..] = arguments else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let streams = STREAMS.map(sys::inherit);
    SignalSet::of(&[libc::SIGCHLD]).set_mask();
    let events = SignalEvents::of_children()?;
    let gateway = listeners(port)?.pop();
    let mut relay = gateway.map(|listener| GatewayRelay::new(listener, socket)).transpose()?;
    for listener in listeners(proxy_ports)? {
        sockets::send_descriptors(&control, &[LISTENING, 0], &[listener.as_raw_fd()])?;
    }
    // The signal proxy, outside the sandbox, first sends a zero and the signals to ignore. It may
    // attach a link to a shared process's fork, which then replaces `command`.
    let mut greeting = Vec::new();
    let links = sockets::receive(&control, &mut greeting, 64).ok_or(io::ErrorKind::BrokenPipe)?;
    let forked = links.first().and_then(fork::admit);
    drop(links);
    let started = forked.map_or_else(|| start(command, &greeting[1..]), Ok);
    drop(streams);
    let mut init = Init {
        control: Some(control),
        command: *started.as_ref().unwrap_or(&0),
        exec_servers: ExecServers::default(),
        is_stop_requested: false,
        has_exited: false,
    };
    match started {
        Ok(_) => init.report(STARTED, 0),
        Err(error) => init.report(FAILED, sys::errno_of(&error)),
    }
    while init.reap() {
        let mut entries = vec![readable(Some(&events)), readable(init.control.as_ref())];
        relay.iter().for_each(|relay| relay.add_poll_entries(&mut entries));
        sys::poll_all(&mut entries, None);
        if entries[0].revents != 0 {
            events.clear();
        }
        if entries[1].revents != 0 {
            init.handle_request();
        }
        relay.iter_mut().for_each(|relay| relay.serve(&entries[2..]));
    }
    Ok(())
}

/// Listens on loopback ports in the sandbox's network namespace.
fn listeners(ports: &OsString) -> io::Result<Vec<TcpListener>> {
    let ports = ports.to_string_lossy();
    let numbers = ports.split(',').flat_map(str::parse::<u16>).filter(|&port| port != 0);
    numbers
        .map(|port| sockets::with_long_queue(TcpListener::bind((Ipv4Addr::LOCALHOST, port))?))
        .collect()
}

/// Executes the command in a new process group.
fn start(command: &[OsString], ignored_signals: &[u8]) -> io::Result<Pid> {
    let argv: Vec<_> = command.iter().flat_map(|word| CString::new(word.as_bytes())).collect();
    let environ = own_environment()?;
    let (mut errors, mut error_writer) = io::pipe()?;
    let pid = sys::fork()?;
    if pid == 0 {
        sys::join_process_group(0);
        signals::reset(ignored_signals);
        let redirected = (0..).zip(STREAMS).try_for_each(|(to, from)| sys::redirect(&from, to));
        let error = redirected.err().unwrap_or_else(|| execute(&argv, &environ));
        let _ = error_writer.write(&[byte(sys::errno_of(&error))]);
        sys::exit(127);
    }
    drop(error_writer);
    let mut errno = [0];
    match errors.read(&mut errno)? {
        0 => Ok(pid),
        _ => Err(io::Error::from_raw_os_error(errno[0].into())),
    }
}

impl Init {
    /// Serves the host's next request, or exits if the control socket has closed early.
    fn handle_request(&mut self) {
        let (mut request, Some(control)) = (Vec::new(), &self.control) else { return };
        let Some(files) = sockets::receive(control, &mut request, 2) else {
            if !self.has_exited {
                sys::exit(1);
            }
            self.control = None;
            return;
        };
        // After a failure, the peer sees its connection close.
        match (&request[..], files.first()) {
            (&[kind @ (SIGNAL_COMMAND | SIGNAL_GROUP), number], _) => {
                self.forward_signal(number.into(), kind == SIGNAL_GROUP);
            }
            ([START_EXEC, _], Some(connection)) if !self.has_exited => {
                let _ = self.exec_servers.spawn(connection);
            }
            (&[CREATE_SOCKET, family], Some(connection)) => {
                if let Ok(socket) = sockets::create(family.into(), libc::SOCK_STREAM) {
                    let _ = sockets::send_descriptors(connection, b"l", &[socket.as_raw_fd()]);
                }
            }
            _ => {}
        }
    }

    fn forward_signal(&mut self, number: c_int, to_group: bool) {
        if [libc::SIGTSTP, libc::SIGCONT].contains(&number) {
            self.is_stop_requested = number == libc::SIGTSTP;
        }
        if to_group || number == libc::SIGCONT {
            sys::kill_group(self.command, number);
        } else {
            let _ = sys::kill(self.command, number);
        }
    }

    /// Reaps children and reports the command's state. Returns whether any child remains.
    fn reap(&mut self) -> bool {
        loop {
            match sys::wait(-1, libc::WNOHANG | libc::WUNTRACED) {
                Ok(Some((pid, status, _))) if pid == self.command => self.on_command_event(status),
                Ok(Some((pid, status, _))) if !libc::WIFSTOPPED(status) => {
                    self.exec_servers.forget(pid);
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    fn on_command_event(&mut self, status: c_int) {
        if libc::WIFSTOPPED(status) {
            // An unrequested SIGSTOP is throttling, not job control.
            if libc::WSTOPSIG(status) != libc::SIGSTOP || self.is_stop_requested {
                self.report(STOPPED, 0);
            }
            return;
        }
        self.has_exited = true;
        self.exec_servers.stop();
        if libc::WIFSIGNALED(status) {
            self.report(KILLED, libc::WTERMSIG(status));
        } else {
            self.report(EXITED, libc::WEXITSTATUS(status));
        }
    }

    fn report(&self, kind: u8, number: c_int) {
        if let Some(control) = &self.control {
            let _ = sockets::send_descriptors(control, &[kind, byte(number)], &[]);
        }
    }
}
