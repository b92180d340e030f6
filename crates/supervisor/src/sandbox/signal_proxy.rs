//! Starts a sandbox, forwards signals to its command, and mirrors that command's exit.
//!
//! The command has its own session, so it cannot signal the user's other processes or inject
//! terminal input. The proxy receives terminal signals on its behalf, and stops when it stops. The
//! proxy also accepts the job's exec connections; see `maxwell.runtimes.command.job_listeners`.
//!
//! The proxy starts bubblewrap, which runs `init`, which starts the command. Over `control`, the
//! proxy sends init a *greeting* with the signals to ignore, and then requests. Init sends events:
//! LISTENING for each port of the HTTP proxy, STARTED or FAILED, and at last EXITED or KILLED.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use libc::c_int;

use super::fork::Fork;
use super::network_services::NetworkServices;
use super::{EXITED, FAILED, KILLED, LISTENING, STARTED, STOPPED, byte};
use super::{SIGNAL_COMMAND, SIGNAL_GROUP, START_EXEC};
use crate::launch::{Launch, spec_file};
use crate::protocol::Sandbox;
use crate::signals::{self, SignalEvents, SignalSet};
use crate::supervisor::release_files;
use crate::sys::{self, Pid, readable};
use crate::{exec_commands, sockets};

const FORWARDED_SIGNALS: [c_int; 9] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGTSTP,
    libc::SIGCONT,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGWINCH,
];
const STDERR_BYTES: usize = 4_096;

struct Proxy {
    control: OwnedFd,
    /// Whether init may still send events.
    is_connected: bool,
    signals: SignalEvents,
    exec_listener: Option<UnixListener>,
    services: Option<NetworkServices>,
    has_started: bool,
}

/// Runs bubblewrap, and exits with the command's status. Returns only if the command cannot start.
///
/// `replies` is the supervisor's pipe, which closes once the command has started.
pub(crate) fn run(
    launch: &Launch,
    sandbox: &Sandbox,
    (argv, environ): (&[CString], &[CString]),
    replies: RawFd,
) -> io::Result<Infallible> {
    sys::close_all_except(&[replies]);
    signals::restore_default(libc::SIGTERM); // It warns the command of a limit.
    let (ignored, mut handled): (Vec<_>, Vec<_>) =
        FORWARDED_SIGNALS.iter().partition(|&&number| signals::is_ignored(number));
    handled.push(libc::SIGCHLD);
    SignalSet::for_command().with(libc::SIGCHLD).with(libc::SIGCONT).set_mask();
    let (control, sandbox_control) = sockets::packet_pair()?;
    let mut proxy = Proxy {
        signals: SignalEvents::open(&handled)?,
        exec_listener: sandbox.exec_socket.as_deref().map(bind_exec_socket).transpose()?,
        services: NetworkServices::start(sandbox, &control)?,
        control,
        is_connected: true,
        has_started: false,
    };
    let fork = sandbox.fork_socket.as_deref().and_then(|path| Fork::request(path, launch).ok());
    let (errors, error_writer) = io::pipe()?;
    let bubblewrap = sys::fork()?;
    if bubblewrap == 0 {
        fork.inspect(Fork::enter_user_namespace);
        let files = [error_writer.as_raw_fd(), sandbox_control.as_raw_fd()];
        let _ = become_bubblewrap(sandbox, argv, environ, files);
        sys::exit(126);
    }
    drop((sandbox_control, error_writer));
    let greeting: Vec<_> = [0].into_iter().chain(ignored.into_iter().map(byte)).collect();
    let link: Vec<_> = fork.iter().map(|fork| fork.link.as_raw_fd()).collect();
    let _ = sockets::send_descriptors(&proxy.control, &greeting, &link); // See `on_sandbox_exit`.
    drop(fork);
    proxy.serve(bubblewrap, errors)
}

/// Gives bubblewrap the control socket, the standard streams and the files from descriptor 3 on.
///
/// It passes them to the sandbox, and closes its own copies.
fn become_bubblewrap(
    sandbox: &Sandbox,
    argv: &[CString],
    environ: &[CString],
    [errors, control]: [RawFd; 2],
) -> io::Result<Infallible> {
    FORWARDED_SIGNALS.into_iter().for_each(signals::ignore);
    SignalSet::for_command().set_mask();
    let null = File::options().read(true).write(true).open("/dev/null")?;
    let files = sandbox.files.iter().map(|data| spec_file(data)).collect::<io::Result<Vec<_>>>()?;
    let mut descriptors = vec![null.as_raw_fd(), null.as_raw_fd(), errors, control, 0, 1, 2];
    descriptors.extend(files.iter().map(AsRawFd::as_raw_fd));
    sys::renumber(&descriptors)?;
    Err(sys::execute(&argv[0], argv, environ))
}

/// Binds a socket that appears only once it accepts connections.
fn bind_exec_socket(path: &Path) -> io::Result<UnixListener> {
    let directory = File::open(path.parent().unwrap_or(path))?;
    // An address holds only 107 bytes.
    let mut draft = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
    draft.push(path.with_extension("new").file_name().unwrap_or_default());
    let _ = fs::remove_file(&draft);
    let listener = UnixListener::bind(&draft)?;
    listener.set_nonblocking(true)?;
    fs::rename(&draft, path)?;
    Ok(listener)
}

impl Proxy {
    fn serve(&mut self, bubblewrap: Pid, errors: PipeReader) -> io::Result<Infallible> {
        loop {
            // Init's socket is writable only while it is mostly empty, which leaves room for signals.
            let has_room = sockets::is_writable(&self.control);
            let mut control = readable(self.is_connected.then_some(&self.control));
            control.events |= if has_room { 0 } else { libc::POLLOUT };
            let listener = self.exec_listener.as_ref().filter(|_| self.has_started && has_room);
            let [event, signal, exec] =
                sys::poll([control, readable(Some(&self.signals)), readable(listener)], None);
            if event & !libc::POLLOUT != 0 {
                self.handle_event(&errors)?;
            } else if exec != 0 {
                self.pass_on_exec_connection();
            }
            match (signal != 0).then(|| self.signals.next()).flatten() {
                Some((libc::SIGCHLD, _)) if sys::wait(bubblewrap, libc::WNOHANG)?.is_some() => {
                    return self.on_sandbox_exit(errors);
                }
                Some((libc::SIGCHLD, _)) | None => {}
                Some((number, is_from_kernel)) => {
                    // Signals from the kernel target the whole foreground process group.
                    let kind = if is_from_kernel { SIGNAL_GROUP } else { SIGNAL_COMMAND };
                    let _ = sockets::send(&self.control, &[kind, byte(number)]);
                }
            }
        }
    }

    /// Passes the connection itself. Unlike a TCP socket, a Unix stream cannot be reconnected.
    fn pass_on_exec_connection(&self) {
        if let Some(Ok((connection, _))) = self.exec_listener.as_ref().map(UnixListener::accept) {
            let _ = sockets::send_descriptors(
                &self.control,
                &[START_EXEC, 0],
                &[connection.as_raw_fd()],
            );
        }
    }

    /// Stops or exits when the command does. Once it runs, it can forge any event.
    fn handle_event(&mut self, errors: &PipeReader) -> io::Result<()> {
        let mut event = Vec::new();
        // If init has exited with a request unread, the first read fails. Its last events follow.
        let Some(files) = sockets::receive(&self.control, &mut event, 2)
            .or_else(|| sockets::receive(&self.control, &mut event, 2))
        else {
            self.is_connected = false;
            return Ok(());
        };
        match (&event[..], self.has_started) {
            ([LISTENING, _], false) => self.services.iter().for_each(|one| one.add(&files)),
            ([STARTED, _], false) => self.on_start(errors)?,
            (&[FAILED, errno], false) => return Err(io::Error::from_raw_os_error(errno.into())),
            ([STOPPED, _], _) => drop(sys::kill(sys::pid(), libc::SIGSTOP)),
            (&[EXITED, code], _) => {
                self.services.take().into_iter().for_each(NetworkServices::finish);
                sys::exit(code.into());
            }
            (&[KILLED, number], _) => {
                self.services.take().into_iter().for_each(NetworkServices::finish);
                signals::exit_with(number.into());
            }
            // A new exec command sends a socket to have its OOM score raised.
            _ => files.iter().for_each(exec_commands::mark),
        }
        Ok(())
    }

    /// Unblocks the supervisor, and lets readers see the end of the command's output.
    fn on_start(&mut self, errors: &PipeReader) -> io::Result<()> {
        self.has_started = true;
        let mut kept = vec![self.control.as_raw_fd(), self.signals.as_raw_fd(), errors.as_raw_fd()];
        kept.extend(self.exec_listener.iter().map(AsRawFd::as_raw_fd));
        if let Some(services) = &self.services {
            services.open();
            kept.push(services.as_raw_fd());
        }
        release_files(&kept)
    }

    fn on_sandbox_exit(&mut self, mut errors: PipeReader) -> io::Result<Infallible> {
        while self.is_connected && sys::poll([readable(Some(&self.control))], Some(0)) != [0] {
            self.handle_event(&errors)?;
        }
        if self.has_started {
            signals::exit_with(libc::SIGKILL); // Init was killed before it reported a status.
        }
        let mut text = [0; STDERR_BYTES];
        let length = errors.read(&mut text)?;
        io::stderr().write_all(&[b"maxwell: ", &text[..length]].concat())?;
        Err(io::Error::from_raw_os_error(libc::EPERM))
    }
}
