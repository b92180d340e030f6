//! Safe wrappers for the system calls that the standard library lacks.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::{null, null_mut};

use libc::{c_int, c_long, c_ulong};

pub(crate) type Pid = libc::pid_t;
/// Stands for the calling process.
pub(crate) const SELF: Pid = 0;

pub(crate) fn check<T: Default + PartialOrd>(result: T) -> io::Result<T> {
    if result < T::default() { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Takes ownership of the descriptor that a system call has just returned.
pub(crate) fn own(result: impl TryInto<RawFd>) -> io::Result<OwnedFd> {
    let descriptor = check(result.try_into().unwrap_or(-1))?;
    // SAFETY: the descriptor is open, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

pub(crate) fn unsigned(value: impl TryInto<u64>) -> u64 {
    value.try_into().unwrap_or(0)
}

pub(crate) fn errno_of(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

// Descriptors.

/// Takes ownership of a descriptor that the parent passed, and hides it from children.
pub(crate) fn inherit(descriptor: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: takes only integers.
    check(unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    own(descriptor)
}

/// Keeps a descriptor open across `execve`.
pub(crate) fn pass_on(file: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: takes only integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFD, 0) }).map(drop)
}

pub(crate) fn set_nonblocking(file: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: takes only integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) }).map(drop)
}

/// Makes `file` the standard stream `number`.
pub(crate) fn redirect(file: &impl AsRawFd, number: RawFd) -> io::Result<()> {
    assert!((0..3).contains(&number));
    // SAFETY: no object owns a standard stream.
    check(unsafe { libc::dup2(file.as_raw_fd(), number) }).map(drop)
}

/// Closes all descriptors except the standard streams and `kept`.
///
/// The caller must never use or drop an object that owns one of the closed descriptors.
pub(crate) fn close_all_except(kept: &[RawFd]) {
    let mut ends = [kept, &[RawFd::MAX]].concat();
    ends.sort_unstable();
    let mut first = 3;
    let has_closed = ends.into_iter().all(|end| {
        // SAFETY: takes only integers; see above for the owners.
        let is_ok =
            first >= end || unsafe { libc::syscall(libc::SYS_close_range, first, end - 1, 0) } == 0;
        first = first.max(end.saturating_add(1));
        is_ok
    });
    if !has_closed {
        // The kernel is older than 5.9, or a container forbids the call.
        for descriptor in crate::kernel_files::numbered_entries("/proc/self/fd") {
            if descriptor > 2 && !kept.contains(&descriptor) {
                // SAFETY: as above.
                unsafe { libc::close(descriptor) };
            }
        }
    }
}

/// Makes `files` the descriptors from 0 on, and closes all others. Only `execute` may follow.
pub(crate) fn renumber(files: &[RawFd]) -> io::Result<()> {
    let count = RawFd::try_from(files.len()).map_err(io::Error::other)?;
    // SAFETY: takes only integers.
    let copy = |&file: &RawFd| check(unsafe { libc::fcntl(file, libc::F_DUPFD, count) });
    let copies = files.iter().map(copy).collect::<io::Result<Vec<_>>>()?;
    for (number, copy) in (0..).zip(copies) {
        // SAFETY: takes only integers, and no owner of a replaced descriptor is used again.
        check(unsafe { libc::dup2(copy, number) })?;
    }
    close_all_except(&Vec::from_iter(3..count));
    Ok(())
}

pub(crate) fn enter_namespace(namespace: &OwnedFd) -> io::Result<()> {
    // SAFETY: takes only integers.
    check(unsafe { libc::setns(namespace.as_raw_fd(), 0) }).map(drop)
}

pub(crate) fn change_directory(directory: &OwnedFd) -> io::Result<()> {
    // SAFETY: takes only an integer.
    check(unsafe { libc::fchdir(directory.as_raw_fd()) }).map(drop)
}

pub(crate) fn memory_file() -> io::Result<File> {
    let name = c"maxwell-file".as_ptr();
    // SAFETY: the name is a C string.
    own(unsafe { libc::syscall(libc::SYS_memfd_create, name, libc::MFD_CLOEXEC) }).map(File::from)
}

/// Returns a descriptor that is readable once the process has exited; `None` before Linux 5.3.
pub(crate) fn pidfd(pid: Pid) -> Option<OwnedFd> {
    // SAFETY: takes only integers.
    own(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) }).ok()
}

/// Opens a pseudo-terminal that passes output through unchanged; returns its master first.
pub(crate) fn raw_terminal(rows: u16, columns: u16) -> io::Result<(OwnedFd, OwnedFd)> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    let (mut master, mut slave) = (-1, -1);
    // SAFETY: the pointers are valid or null, and zero bytes are a valid `termios`.
    unsafe {
        check(libc::openpty(&mut master, &mut slave, null_mut(), null(), &size))?;
        let ends = (inherit(master)?, inherit(slave)?);
        let mut settings = zeroed();
        check(libc::tcgetattr(slave, &mut settings))?;
        libc::cfmakeraw(&mut settings);
        check(libc::tcsetattr(slave, libc::TCSANOW, &settings))?;
        Ok(ends)
    }
}

/// Appends up to `count` bytes to `buffer`. Memory that is not filled is never touched.
pub(crate) fn read_into(
    file: &impl AsRawFd,
    buffer: &mut Vec<u8>,
    count: usize,
) -> io::Result<usize> {
    buffer.reserve(count);
    let spare = buffer.spare_capacity_mut().as_mut_ptr().cast();
    // SAFETY: the spare capacity holds `count` bytes, of which the kernel initialises `length`.
    unsafe {
        let length = check(libc::read(file.as_raw_fd(), spare, count))?.unsigned_abs();
        buffer.set_len(buffer.len() + length);
        Ok(length)
    }
}

pub(crate) fn is_writable(path: &CStr) -> bool {
    // SAFETY: the path is a C string.
    unsafe { libc::access(path.as_ptr(), libc::W_OK) == 0 }
}

pub(crate) fn has_attribute(path: &CStr, name: &CStr) -> bool {
    // SAFETY: both are C strings, and a size of zero writes nothing.
    unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), null_mut(), 0) >= 0 }
}

// Waiting.

/// Returns a `poll` entry that waits for input. `None` gives an entry that is never ready.
pub(crate) fn readable(file: Option<&impl AsRawFd>) -> libc::pollfd {
    libc::pollfd { fd: file.map_or(-1, AsRawFd::as_raw_fd), events: libc::POLLIN, revents: 0 }
}

/// Waits for an event or the timeout, and returns each entry's events.
pub(crate) fn poll<const N: usize>(
    mut entries: [libc::pollfd; N],
    timeout_ns: Option<u64>,
) -> [i16; N] {
    poll_all(&mut entries, timeout_ns);
    entries.map(|entry| entry.revents)
}

/// Like `poll`, but leaves the events in the entries.
pub(crate) fn poll_all(entries: &mut [libc::pollfd], timeout_ns: Option<u64>) {
    let timeout_ms =
        timeout_ns.map_or(-1, |ns| ns.div_ceil(1_000_000).try_into().unwrap_or(c_int::MAX));
    // SAFETY: the pointer and count describe the slice.
    unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, timeout_ms) };
}

pub(crate) fn epoll() -> io::Result<OwnedFd> {
    // SAFETY: takes only an integer.
    own(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })
}

/// Applies an `EPOLL_CTL_*` operation to the watch for input on `file`.
pub(crate) fn epoll_control(
    epoll: &OwnedFd,
    operation: c_int,
    file: &OwnedFd,
    key: u64,
) -> io::Result<()> {
    let mut event = libc::epoll_event { events: libc::EPOLLIN.unsigned_abs(), u64: key };
    // SAFETY: the event is valid for the call.
    check(unsafe { libc::epoll_ctl(epoll.as_raw_fd(), operation, file.as_raw_fd(), &mut event) })
        .map(drop)
}

/// Returns the key of the file that has been ready for the longest, without blocking.
pub(crate) fn epoll_next(epoll: &OwnedFd) -> Option<u64> {
    let mut event = libc::epoll_event { events: 0, u64: 0 };
    // SAFETY: there is room for one event.
    (unsafe { libc::epoll_wait(epoll.as_raw_fd(), &mut event, 1, 0) } == 1).then_some(event.u64)
}

// Clocks.

fn clock_ns(clock: libc::clockid_t) -> Option<u64> {
    // SAFETY: zero bytes are a valid `timespec`, and the pointer is valid.
    let (result, time) = unsafe {
        let mut time: libc::timespec = zeroed();
        (libc::clock_gettime(clock, &mut time), time)
    };
    (result == 0).then(|| unsigned(time.tv_sec) * 1_000_000_000 + unsigned(time.tv_nsec))
}

pub(crate) fn now_ns() -> u64 {
    clock_ns(libc::CLOCK_MONOTONIC).unwrap_or(0)
}

pub(crate) fn own_cpu_ns() -> u64 {
    clock_ns(libc::CLOCK_PROCESS_CPUTIME_ID).unwrap_or(0)
}

/// Returns a process's CPU time, excluding its children.
pub(crate) fn cpu_ns_of(pid: Pid) -> Option<u64> {
    const CPUCLOCK_SCHED: libc::clockid_t = 2;
    clock_ns((!pid << 3) | CPUCLOCK_SCHED)
}

pub(crate) fn tick_ns() -> u64 {
    // SAFETY: takes only an integer.
    1_000_000_000 / unsigned(unsafe { libc::sysconf(libc::_SC_CLK_TCK) }).max(1)
}

pub(crate) fn page_bytes() -> u64 {
    // SAFETY: takes only an integer.
    unsigned(unsafe { libc::sysconf(libc::_SC_PAGESIZE) })
}

// Processes.

pub(crate) fn pid() -> Pid {
    std::process::id().cast_signed()
}

pub(crate) fn parent_pid() -> Pid {
    std::os::unix::process::parent_id().cast_signed()
}

pub(crate) fn user() -> u32 {
    // SAFETY: takes no arguments.
    unsafe { libc::getuid() }
}

pub(crate) fn is_effectively_root() -> bool {
    // SAFETY: takes no arguments.
    unsafe { libc::geteuid() == 0 }
}

/// Returns the child's PID, or 0 in the child.
pub(crate) fn fork() -> io::Result<Pid> {
    // SAFETY: this program has one thread.
    check(unsafe { libc::fork() })
}

/// Like `fork`, but the child starts in a v2 cgroup. Needs Linux 5.7.
pub(crate) fn fork_into(cgroup: &File) -> io::Result<Pid> {
    const CLONE_INTO_CGROUP: u64 = 1 << 33;
    let mut arguments = [0_u64; 11]; // `struct clone_args`
    arguments[0] = CLONE_INTO_CGROUP;
    arguments[4] = unsigned(libc::SIGCHLD);
    arguments[10] = unsigned(cgroup.as_raw_fd());
    // SAFETY: without `CLONE_VM` this is a fork. The program has one thread, so no lock is held,
    // and the child makes no pthread call that would need its thread ID.
    let result =
        unsafe { libc::syscall(libc::SYS_clone3, arguments.as_ptr(), size_of::<[u64; 11]>()) };
    check(result.try_into().unwrap_or(-1))
}

/// Replaces this process; returns only on failure.
pub(crate) fn execute(path: &CStr, argv: &[CString], environ: &[CString]) -> io::Error {
    let pointers = |strings: &[CString]| -> Vec<_> {
        strings.iter().map(|string| string.as_ptr()).chain([null()]).collect()
    };
    let (argv, environ) = (pointers(argv), pointers(environ));
    // SAFETY: both arrays hold C strings and end with a null pointer.
    unsafe { libc::execve(path.as_ptr(), argv.as_ptr(), environ.as_ptr()) };
    io::Error::last_os_error()
}

/// Exits without running destructors.
pub(crate) fn exit(code: i32) -> ! {
    // SAFETY: takes only an integer.
    unsafe { libc::_exit(code) }
}

/// The resource usage of a process and the children that it has reaped.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) cpu_ns: u64,
    pub(crate) minor_faults: u64,
    pub(crate) peak_bytes: u64,
}

/// Calls `wait4` with `flags`; returns the child, its wait status and its usage, if one is ready.
pub(crate) fn wait(pid: Pid, flags: c_int) -> io::Result<Option<(Pid, c_int, Usage)>> {
    let mut status = 0;
    // SAFETY: zero bytes are a valid `rusage`, and the pointers are valid.
    let (child, usage) = unsafe {
        let mut usage: libc::rusage = zeroed();
        (check(libc::wait4(pid, &mut status, flags, &mut usage))?, usage)
    };
    let ns =
        |time: libc::timeval| (unsigned(time.tv_sec) * 1_000_000 + unsigned(time.tv_usec)) * 1_000;
    let usage = Usage {
        cpu_ns: ns(usage.ru_utime) + ns(usage.ru_stime),
        minor_faults: unsigned(usage.ru_minflt),
        peak_bytes: unsigned(usage.ru_maxrss) * 1_024,
    };
    Ok((child != 0).then_some((child, status, usage)))
}

/// Reaps the children that have exited, without blocking.
pub(crate) fn exited_children() -> impl Iterator<Item = (Pid, c_int, Usage)> {
    std::iter::from_fn(|| wait(-1, libc::WNOHANG).ok()?)
}

/// Waits for a child to exit, without reaping it; returns whether it exited with code 0.
pub(crate) fn exits_cleanly(pid: Pid) -> bool {
    let flags = libc::WEXITED | libc::WNOWAIT;
    // SAFETY: zero bytes are a valid `siginfo_t`, and `waitid` fills in the status.
    unsafe {
        let mut info: libc::siginfo_t = zeroed();
        libc::waitid(libc::P_PID, pid.cast_unsigned(), &mut info, flags) == 0
            && (info.si_code, info.si_status()) == (libc::CLD_EXITED, 0)
    }
}

pub(crate) fn own_minor_faults() -> u64 {
    // SAFETY: zero bytes are a valid `rusage`, and the pointer is valid.
    unsafe {
        let mut usage: libc::rusage = zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        unsigned(usage.ru_minflt)
    }
}

pub(crate) fn kill(pid: Pid, signal: c_int) -> io::Result<()> {
    if pid <= 0 {
        // A cgroup lists a process of another PID namespace as 0, which would mean our own group.
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    // SAFETY: takes only integers.
    check(unsafe { libc::kill(pid, signal) }).map(drop)
}

pub(crate) fn kill_group(leader: Pid, signal: c_int) {
    if leader > 1 {
        // SAFETY: takes only integers.
        unsafe { libc::killpg(leader, signal) };
    }
}

fn prctl(option: c_int, value: c_int) {
    let (value, unused) = (c_ulong::from(value.unsigned_abs()), 0 as c_ulong);
    // SAFETY: the callers' options take one integer.
    unsafe { libc::prctl(option, value, unused, unused, unused) };
}

/// Makes this process the parent of its orphaned descendants.
pub(crate) fn become_subreaper() {
    prctl(libc::PR_SET_CHILD_SUBREAPER, 1);
}

pub(crate) fn die_with_parent() {
    prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
}

pub(crate) fn disable_huge_pages() {
    prctl(libc::PR_SET_THP_DISABLE, 1);
}

/// Joins a process group if that is permitted; 0 creates one.
pub(crate) fn join_process_group(group: Pid) {
    // SAFETY: takes only integers.
    unsafe { libc::setpgid(0, group) };
}

pub(crate) fn start_session() {
    // SAFETY: takes no arguments.
    unsafe { libc::setsid() };
}

pub(crate) fn set_umask(mask: u32) {
    // SAFETY: takes only an integer.
    unsafe { libc::umask(mask) };
}

#[derive(Clone, Copy)]
pub(crate) enum Resource {
    Core,
    Data,
    Files,
    Processes,
}

/// Sets a soft limit to `choose(current)`, or to the hard limit if that is lower.
pub(crate) fn set_soft_limit(pid: Pid, resource: Resource, choose: impl FnOnce(u64) -> u64) {
    let resource = match resource {
        Resource::Core => libc::RLIMIT_CORE,
        Resource::Data => libc::RLIMIT_DATA,
        Resource::Files => libc::RLIMIT_NOFILE,
        Resource::Processes => libc::RLIMIT_NPROC,
    };
    let mut limit = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointers are valid.
    unsafe {
        if libc::prlimit64(pid, resource, null(), &mut limit) == 0 {
            limit.rlim_cur = choose(limit.rlim_cur).min(limit.rlim_max);
            libc::prlimit64(pid, resource, &limit, null_mut());
        }
    }
}

// Scheduling.

/// A CPU mask for the 8,192 CPUs that Linux supports.
type CpuMask = [c_ulong; 1_024 / size_of::<c_ulong>()];

pub(crate) fn set_affinity(pid: Pid, cpus: &[u32]) -> io::Result<()> {
    let mut mask: CpuMask = [0; _];
    for cpu in cpus {
        if let Some(word) = mask.get_mut((cpu / c_ulong::BITS) as usize) {
            *word |= 1 << (cpu % c_ulong::BITS);
        }
    }
    // SAFETY: the pointer and size describe the mask.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, pid, size_of::<CpuMask>(), &mask) })
        .map(drop)
}

pub(crate) fn current_cpu() -> Option<u32> {
    // SAFETY: the function takes no arguments.
    u32::try_from(unsafe { libc::sched_getcpu() }).ok()
}

/// Returns the number of CPUs that this process may use.
pub(crate) fn cpu_count() -> u64 {
    let mut mask: CpuMask = [0; _];
    // SAFETY: the pointer and size describe the mask.
    unsafe { libc::syscall(libc::SYS_sched_getaffinity, 0, size_of::<CpuMask>(), &mut mask) };
    mask.iter().map(|word| u64::from(word.count_ones())).sum::<u64>().max(1)
}

/// `struct sched_attr` of Linux 3.14.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct Scheduling {
    pub(crate) size: u32,
    pub(crate) policy: c_int,
    pub(crate) flags: u64,
    pub(crate) nice: i32,
    pub(crate) priority: u32,
    pub(crate) runtime_ns: u64,
    pub(crate) deadline_ns: u64,
    pub(crate) period_ns: u64,
}

pub(crate) fn scheduling() -> Scheduling {
    let (mut current, size) = (Scheduling::default(), size_of::<Scheduling>());
    // SAFETY: the pointer and size describe the structure.
    unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut current, size, 0) };
    current
}

/// Returns whether the kernel accepted the attributes. A size of 0 stands for this structure's.
pub(crate) fn set_scheduling(wanted: Scheduling) -> bool {
    let wanted = Scheduling { size: 0, ..wanted };
    // SAFETY: the kernel reads one `Scheduling`.
    let result: c_long = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const wanted, 0) };
    result == 0
}
