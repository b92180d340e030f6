//! The messages between Maxwell and a supervisor: MessagePack arrays that start with a name.
//!
//! `maxwell.runtimes.command.supervisor_protocol` documents their meaning.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rmp::{Marker, decode, encode};

use crate::sys::Pid;

/// What the supervisor's child executes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Program {
    #[default]
    Command,
    /// A VM's runner.
    Runner,
}

/// NUL-terminated strings. The count reveals a string that contains a NUL itself.
#[derive(Debug, Default)]
pub(crate) struct Strings {
    pub(crate) count: usize,
    pub(crate) bytes: Vec<u8>,
}

/// See `maxwell.runtimes.command.supervisor_protocol.Sandbox`.
#[derive(Debug)]
pub(crate) struct Sandbox {
    pub(crate) files: Vec<Vec<u8>>,
    pub(crate) exec_socket: Option<PathBuf>,
    pub(crate) services_argv: Strings,
    pub(crate) services_input: Vec<u8>,
    pub(crate) fork_socket: Option<PathBuf>,
}

/// The arguments of `SupervisorChannel.prepare`.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) program: Program,
    pub(crate) argv: Strings,
    pub(crate) environ: Option<Strings>,
    /// The input of a runner, or of a shared process's fork.
    pub(crate) spec: Vec<u8>,
    /// Set if `argv` runs bubblewrap.
    pub(crate) sandbox: Option<Sandbox>,
    pub(crate) process_group: Pid,
    pub(crate) cpus: Vec<u32>,
    /// How many of `cpus` the command starts on; `None` means all.
    pub(crate) cores: Option<u32>,
    pub(crate) is_scheduled: bool,
    pub(crate) memory_max: Option<u64>,
    pub(crate) processes_max: u64,
    pub(crate) files_max: u64,
    pub(crate) runnable_per_core_max: u64,
    pub(crate) meter: String,
    pub(crate) umask: Option<u32>,
    pub(crate) erasure_tax: bool,
    pub(crate) tty: bool,
}

#[derive(Debug)]
pub(crate) enum Request {
    Prepare(Box<Settings>),
    Allow { ceiling_ns: u64, notice_ns: u64 },
    Signal { number: i32, whole_tree: bool },
    Vm(Vec<u8>),
    Wake,
    Kill,
}

impl Request {
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut fields = Decoder(body);
        fields.array()?;
        Some(match fields.text()? {
            "prepare" => Self::Prepare(Box::new(fields.settings()?)),
            "allow" => Self::Allow { ceiling_ns: fields.int()?, notice_ns: fields.int()? },
            "signal" => Self::Signal { number: fields.int()?, whole_tree: fields.flag()? },
            "vm" => Self::Vm(fields.bytes()?.to_vec()),
            "wake" => Self::Wake,
            "kill" => Self::Kill,
            _ => return None,
        })
    }
}

/// Returns the second element of a runner's report, which names the event.
pub(crate) fn runner_event(body: &[u8]) -> Option<&str> {
    let mut fields = Decoder(body);
    fields.array()?;
    fields.text().filter(|name| *name == "vm")?;
    fields.text()
}

struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    fn array(&mut self) -> Option<u32> {
        decode::read_array_len(&mut self.0).ok()
    }

    fn int<T: TryFrom<u64>>(&mut self) -> Option<T> {
        decode::read_int::<u64, _>(&mut self.0).ok()?.try_into().ok()
    }

    fn flag(&mut self) -> Option<bool> {
        decode::read_bool(&mut self.0).ok()
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = decode::read_str_len(&mut self.0).ok()?;
        str::from_utf8(self.0.split_off(..length as usize)?).ok()
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = decode::read_bin_len(&mut self.0).ok()?;
        self.0.split_off(..length as usize)
    }

    fn optional<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.0.strip_prefix(&[Marker::Null.to_u8()]) {
            Some(rest) => {
                self.0 = rest;
                Some(None)
            }
            None => read(self).map(Some),
        }
    }

    fn strings(&mut self) -> Option<Strings> {
        self.array()?;
        Some(Strings { count: self.int()?, bytes: self.bytes()?.to_vec() })
    }

    fn path(&mut self) -> Option<PathBuf> {
        Some(OsStr::from_bytes(self.bytes()?).into())
    }

    fn sandbox(&mut self) -> Option<Sandbox> {
        self.array()?;
        Some(Sandbox {
            files: (0..self.array()?)
                .map(|_| Some(self.bytes()?.to_vec()))
                .collect::<Option<_>>()?,
            exec_socket: self.optional(Self::path)?,
            services_argv: self.strings()?,
            services_input: self.bytes()?.to_vec(),
            fork_socket: self.optional(Self::path)?,
        })
    }

    fn program(&mut self) -> Option<Program> {
        match self.text()? {
            "command" => Some(Program::Command),
            "runner" => Some(Program::Runner),
            _ => None,
        }
    }

    fn settings(&mut self) -> Option<Settings> {
        let mut settings = Settings::default();
        for _ in 0..decode::read_map_len(&mut self.0).ok()? {
            match self.text()? {
                "program" => settings.program = self.program()?,
                "argv" => settings.argv = self.strings()?,
                "environ" => settings.environ = self.optional(Self::strings)?,
                "spec" => settings.spec = self.bytes()?.to_vec(),
                "sandbox" => settings.sandbox = self.optional(Self::sandbox)?,
                "process_group" => settings.process_group = self.int()?,
                "cpus" => {
                    settings.cpus =
                        (0..self.array()?).map(|_| self.int()).collect::<Option<_>>()?;
                }
                "cores" => settings.cores = self.optional(Self::int)?,
                "is_scheduled" => settings.is_scheduled = self.flag()?,
                "memory_max" => settings.memory_max = self.optional(Self::int)?,
                "processes_max" => settings.processes_max = self.int()?,
                "files_max" => settings.files_max = self.int()?,
                "runnable_per_core_max" => settings.runnable_per_core_max = self.int()?,
                "meter" => settings.meter = self.text()?.to_owned(),
                "umask" => settings.umask = self.optional(Self::int)?,
                "erasure_tax" => settings.erasure_tax = self.flag()?,
                "tty" => settings.tty = self.flag()?,
                _ => return None,
            }
        }
        Some(settings)
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    Count(u64),
    Signed(i32),
    Text(&'a str),
    Bytes(&'a [u8]),
    Path(Option<&'a Path>),
}

pub(crate) fn encode_report(name: &str, fields: &[Field]) -> Vec<u8> {
    let mut body = Vec::new();
    let count = u32::try_from(fields.len()).expect("a report has few fields");
    // Writing to a vector cannot fail.
    let _ = encode::write_array_len(&mut body, count + 1);
    for field in [Field::Text(name)].iter().chain(fields) {
        let _ = match *field {
            Field::Count(count) => encode::write_uint(&mut body, count).is_ok(),
            Field::Signed(number) => encode::write_sint(&mut body, number.into()).is_ok(),
            Field::Text(text) => encode::write_str(&mut body, text).is_ok(),
            Field::Bytes(bytes) => encode::write_bin(&mut body, bytes).is_ok(),
            Field::Path(Some(path)) => {
                encode::write_bin(&mut body, path.as_os_str().as_bytes()).is_ok()
            }
            Field::Path(None) => encode::write_nil(&mut body).is_ok(),
        };
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREPARE: &[u8] =
        b"\x92\xa7prepare\x83\xa4argv\x92\x01\xc4\x03ls\0\xa4cpus\x92\x00\x03\xa5umask\xc0";

    #[test]
    fn settings_are_decoded() {
        let Some(Request::Prepare(settings)) = Request::decode(PREPARE) else { panic!() };
        assert_eq!((settings.argv.count, &settings.argv.bytes[..]), (1, &b"ls\0"[..]));
        assert_eq!((&settings.cpus[..], settings.umask), (&[0, 3][..], None));
    }

    #[test]
    fn damaged_requests_do_not_panic() {
        for index in 0..PREPARE.len() {
            assert!(Request::decode(&PREPARE[..index]).is_none());
            for byte in 0..=u8::MAX {
                let mut damaged = PREPARE.to_vec();
                damaged[index] = byte;
                let _ = (Request::decode(&damaged), runner_event(&damaged));
            }
        }
    }
}
