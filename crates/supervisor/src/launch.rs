//! Forks the supervisor's child, which sets up its signals and limits and then executes the command.
//!
//! The start has two steps. `Launch::fork` returns once the child has entered its cgroup and set
//! its limits. The child then waits until `Child::start` lets it execute. If a shared process has
//! forked the child already, `Launch::adopt` takes the place of `fork`.

use std::convert::Infallible;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use crate::cgroup::Cgroup;
use crate::process_tree::user_thread_count;
use crate::protocol::{Program, Settings, Strings};
use crate::runner_link::WARNING_SIGNAL;
use crate::sandbox::signal_proxy;
use crate::signals::{SignalSet, restore_default};
use crate::sockets;
use crate::sys::{self, Pid, Resource};

/// Room for 1,024 default thread stacks, which `RLIMIT_DATA` counts even if they are untouched.
const STACKS_BYTES: u64 = 8 << 30;
const DEFAULT_PATH: &[u8] = b"/bin:/usr/bin";

/// A child that waits for permission to execute the command.
pub(crate) struct Child {
    pub(crate) pid: Pid,
    pub(crate) is_in_cgroup: bool,
    /// The child's page faults so far.
    pub(crate) setup_faults: u64,
    start: PipeWriter,
    /// Delivers the outcome of the setup, and then the errno of a failed exec in decimal.
    replies: PipeReader,
}

impl Child {
    pub(crate) fn descriptors(&self) -> [RawFd; 2] {
        [self.start.as_raw_fd(), self.replies.as_raw_fd()]
    }

    /// Lets the child execute the command, and waits until it has.
    pub(crate) fn start(mut self) -> io::Result<()> {
        let _ = self.start.write(b"+"); // Fails if the child has already been killed.
        let mut reply = [0; 16];
        let length = self.replies.read(&mut reply)?;
        if length == 0 {
            return Ok(());
        }
        sys::wait(self.pid, 0)?;
        Err(decode_errno(&reply[..length]))
    }
}

fn decode_errno(reply: &[u8]) -> io::Error {
    io::Error::from_raw_os_error(String::from_utf8_lossy(reply).parse().unwrap_or(libc::EIO))
}

/// A child that a shared process has forked, and that waits for its setup on `link`.
pub(crate) struct Forked {
    pub(crate) pid: Pid,
    pub(crate) link: OwnedFd,
}

pub(crate) struct Launch<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) cgroup: Option<&'a Cgroup>,
    /// The signals that were blocked when Maxwell started this program.
    pub(crate) mask: SignalSet,
    /// The runner's end of its link.
    pub(crate) runner_socket: Option<OwnedFd>,
}

impl Launch<'_> {
    pub(crate) fn fork(&self) -> io::Result<Child> {
        let unified = self.cgroup.and_then(Cgroup::unified).and_then(|path| File::open(path).ok());
        // Old kernels and some containers reject a fork into a cgroup, and some kernels kill the child.
        let direct = unified.and_then(|unified| self.fork_into(Some(&unified)).ok());
        direct.map_or_else(|| self.fork_into(None), Ok)
    }

    fn fork_into(&self, unified: Option<&File>) -> io::Result<Child> {
        let ((start_reader, start), (mut replies, mut reply_writer)) = (io::pipe()?, io::pipe()?);
        let pid = unified.map_or_else(sys::fork, sys::fork_into)?;
        if pid == 0 {
            drop(start);
            let Err(error) = self.become_command(unified.is_some(), start_reader, &reply_writer);
            let _ = reply_writer.write(sys::errno_of(&error).to_string().as_bytes());
            sys::exit(127);
        }
        drop((start_reader, reply_writer));
        let mut reply = [0; 9];
        let length = replies.read(&mut reply)?;
        // The reply is `+` (in the cgroup) or `-` (not in it) and a fault count, or an errno.
        let [outcome @ (b'+' | b'-'), faults @ ..] = reply else {
            sys::wait(pid, 0)?;
            return Err(decode_errno(&reply[..length]));
        };
        let setup_faults = u64::from_le_bytes(faults);
        Ok(Child { pid, is_in_cgroup: outcome == b'+', setup_faults, start, replies })
    }

    /// Sets up a forked child as `become_command` would. If that fails, the child is killed.
    pub(crate) fn adopt(&self, forked: Forked) -> Option<Child> {
        let pid = forked.pid;
        let child = self.set_up_fork(forked);
        if child.is_err() {
            let _ = sys::kill(pid, libc::SIGKILL);
            let _ = sys::wait(pid, 0);
        }
        child.ok()
    }

    /// Sends the child its streams, its input and the steps that only it can take.
    fn set_up_fork(&self, Forked { pid, link }: Forked) -> io::Result<Child> {
        let huge_pages = if self.allows_huge_pages(self.cgroup) { "+" } else { "-" };
        let mut steps = vec![OsString::from(huge_pages)];
        let entry_files = self.cgroup.into_iter().flat_map(|cgroup| cgroup.entry_files(false));
        steps.extend(entry_files.map(OsString::from));
        let spec = spec_file(&self.settings.spec)?;
        let request = steps.join(OsStr::new("\0"));
        sockets::send_descriptors(&link, request.as_bytes(), &[1, 2, spec.as_raw_fd()])?;
        let mut replies = PipeReader::from(link.try_clone()?);
        let mut reply = [0; 9];
        replies.read_exact(&mut reply)?;
        let [outcome, faults @ ..] = reply;
        let is_in_cgroup = outcome == b'+';
        self.set_limits(pid, self.cgroup.filter(|_| is_in_cgroup));
        set_cpus(pid, self.settings)?;
        let setup_faults = u64::from_le_bytes(faults);
        Ok(Child { pid, is_in_cgroup, setup_faults, start: link.into(), replies })
    }

    fn become_command(
        &self,
        is_in_unified: bool,
        mut start: PipeReader,
        mut replies: &PipeWriter,
    ) -> io::Result<Infallible> {
        let settings = self.settings;
        sys::die_with_parent();
        sys::join_process_group(settings.process_group);
        if let Some(mask) = settings.umask {
            sys::set_umask(mask);
        }
        let mut argv = c_strings(&settings.argv)?;
        let environ = settings.environ.as_ref().map_or_else(own_environment, c_strings)?;
        // A runner receives a descriptor to reply on, and one with its input.
        let link = self.runner_socket.as_ref().map(AsRawFd::as_raw_fd);
        let spec = link.map(|_| spec_file(&settings.spec)).transpose()?;
        for descriptor in link.into_iter().chain(spec.as_ref().map(AsRawFd::as_raw_fd)) {
            sys::pass_on(&descriptor)?;
            argv.push(CString::new(descriptor.to_string())?);
        }
        let cgroup = self.cgroup.filter(|cgroup| cgroup.enter(is_in_unified).is_ok());
        self.set_limits(sys::SELF, cgroup);
        if !self.allows_huge_pages(cgroup) {
            sys::disable_huge_pages();
        }
        let outcome = if cgroup.is_some() { b"+" } else { b"-" };
        replies.write_all(&[&outcome[..], &sys::own_minor_faults().to_le_bytes()].concat())?;
        start.read_exact(&mut [0])?;
        // Until now the child could run on any CPU, so a busy one did not delay its setup.
        set_cpus(sys::SELF, settings)?;
        if let Some(sandbox) = &settings.sandbox {
            let launch = Launch { cgroup, runner_socket: None, ..*self };
            return signal_proxy::run(&launch, sandbox, (&argv, &environ), replies.as_raw_fd());
        }
        self.release_signals();
        Err(execute(&argv, &environ))
    }

    /// Sets resource limits to catch growth that sampling would detect too late.
    pub(crate) fn set_limits(&self, pid: Pid, cgroup: Option<&Cgroup>) {
        let (settings, memory) = (self.settings, cgroup.and_then(|cgroup| cgroup.memory.as_ref()));
        if let (Some(bytes), None) = (settings.memory_max, memory) {
            // Allow for untouched allocations; resident memory is sampled separately.
            let limit = bytes
                .saturating_mul(4)
                .saturating_add(1 << 30)
                .max(bytes.saturating_add(STACKS_BYTES));
            sys::set_soft_limit(pid, Resource::Data, |current| current.min(limit));
        }
        if cgroup.is_none_or(|cgroup| cgroup.limits.is_none()) && sys::user() != 0 {
            let limit = user_thread_count() + settings.processes_max;
            sys::set_soft_limit(pid, Resource::Processes, |current| current.min(limit));
        }
        sys::set_soft_limit(pid, Resource::Files, |_| settings.files_max);
    }

    /// Only cgroup v2 counts huge page faults, and a tax must not rest on an estimate.
    pub(crate) fn allows_huge_pages(&self, cgroup: Option<&Cgroup>) -> bool {
        let taxes_faults = self.settings.erasure_tax && self.settings.program != Program::Runner;
        let memory = cgroup.and_then(|cgroup| cgroup.memory.as_ref());
        !taxes_faults || memory.is_some_and(|memory| memory.is_v2)
    }

    /// Delivers the signals that have been pending, unless the program unblocks them itself.
    ///
    /// SIGTERM is never inherited as ignored or blocked, because it warns the command of a limit.
    /// Neither is SIGCHLD, because ignoring it would lose the CPU time of children.
    fn release_signals(&self) {
        for number in [libc::SIGTERM, libc::SIGPIPE, libc::SIGXFSZ] {
            restore_default(number);
        }
        let mask = match self.settings.program {
            Program::Command => self.mask.without(libc::SIGTERM).without(libc::SIGCHLD),
            Program::Runner => {
                restore_default(WARNING_SIGNAL);
                SignalSet::for_command().with(WARNING_SIGNAL)
            }
        };
        mask.set_mask();
    }
}

/// Executes a shared process, with the numbers of `descriptors` as its last arguments.
///
/// The files of its sandbox follow those descriptors.
pub(crate) fn execute_shared_process(
    settings: &Settings,
    descriptors: [RawFd; 2],
) -> io::Result<Infallible> {
    let mut argv = c_strings(&settings.argv)?;
    let environ = settings.environ.as_ref().map_or_else(own_environment, c_strings)?;
    argv.extend([c"3".into(), c"4".into()]);
    let contents = settings.sandbox.iter().flat_map(|sandbox| &sandbox.files);
    let files = contents.map(|data| spec_file(data)).collect::<io::Result<Vec<_>>>()?;
    let mut passed = [[0, 1, 2].as_slice(), &descriptors].concat();
    passed.extend(files.iter().map(AsRawFd::as_raw_fd));
    sys::renumber(&passed)?;
    if let Some(mask) = settings.umask {
        sys::set_umask(mask);
    }
    sys::set_soft_limit(sys::SELF, Resource::Files, |_| settings.files_max);
    SignalSet::of(&[]).set_mask();
    Err(execute(&argv, &environ))
}

pub(crate) fn set_cpus(pid: Pid, settings: &Settings) -> io::Result<()> {
    if settings.cpus.is_empty() {
        return Ok(());
    }
    sys::set_affinity(pid, &choose_cpus(&settings.cpus, settings.cores, sys::current_cpu()))
}

/// Returns `cores` consecutive CPUs of `cpus`, from the one on which Linux has just woken the child.
/// That one is likely to be free.
fn choose_cpus(cpus: &[u32], cores: Option<u32>, current: Option<u32>) -> Vec<u32> {
    let first = cpus.iter().position(|&cpu| Some(cpu) == current).unwrap_or(0);
    let count = cores.map_or(cpus.len(), |cores| cpus.len().min(cores as usize));
    cpus.iter().cycle().skip(first).take(count).copied().collect()
}

pub(crate) fn spec_file(spec: &[u8]) -> io::Result<File> {
    let file = sys::memory_file()?;
    file.write_all_at(spec, 0)?;
    Ok(file)
}

pub(crate) fn c_strings(strings: &Strings) -> io::Result<Vec<CString>> {
    let parts = strings.bytes.split_inclusive(|&byte| byte == 0);
    let found: Vec<_> = parts.flat_map(CStr::from_bytes_with_nul).map(CStr::to_owned).collect();
    if found.len() == strings.count {
        Ok(found)
    } else {
        Err(io::Error::from_raw_os_error(libc::EINVAL))
    }
}

pub(crate) fn own_environment() -> io::Result<Vec<CString>> {
    let entries =
        std::env::vars_os().map(|(name, value)| [name.as_bytes(), value.as_bytes()].join(&b'='));
    entries.map(|entry| Ok(CString::new(entry)?)).collect()
}

/// Executes a command, searching `PATH` as a shell does; returns only on failure.
pub(crate) fn execute(argv: &[CString], environ: &[CString]) -> io::Error {
    let mut last_error = io::Error::from_raw_os_error(libc::ENOENT);
    let Some((name, arguments)) = argv.split_first() else { return last_error };
    let name = name.as_bytes();
    let search_path = environ.iter().find_map(|entry| entry.as_bytes().strip_prefix(b"PATH="));
    let search_path = if name.contains(&b'/') { b"" } else { search_path.unwrap_or(DEFAULT_PATH) };
    for directory in search_path.split(|&byte| byte == b':') {
        let separator: &[u8] =
            if directory.is_empty() || directory.ends_with(b"/") { b"" } else { b"/" };
        let path = CString::new([directory, separator, name].concat()).unwrap_or_default();
        let error = sys::execute(&path, argv, environ);
        match sys::errno_of(&error) {
            libc::ENOENT | libc::ENOTDIR => {}
            // Run a script without a shebang as a shell would.
            libc::ENOEXEC => {
                return sys::execute(
                    c"/bin/sh",
                    &[&[c"sh".to_owned(), path], arguments].concat(),
                    environ,
                );
            }
            _ => last_error = error,
        }
    }
    last_error
}

#[cfg(test)]
mod tests {
    use super::choose_cpus;

    #[test]
    fn a_command_starts_on_the_current_cpu_if_it_may() {
        assert_eq!(choose_cpus(&[0, 2, 4], Some(2), Some(4)), [4, 0]);
        assert_eq!(choose_cpus(&[0, 2, 4], Some(1), Some(3)), [0]);
        assert_eq!(choose_cpus(&[0, 2, 4], None, Some(2)), [2, 4, 0]);
    }
}
