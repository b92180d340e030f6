//! Parses options and positional arguments, which may come in any order.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::str::FromStr;

use super::{Error, usage};

/// All but `--help` are accepted and ignored, because `maxwell guest` has no logs or progress.
const COMMON_FLAGS: [&str; 5] = ["--help", "--quiet", "--verbose", "--no-progress", "--debug"];

#[derive(Default)]
pub(super) struct Arguments {
    pub(super) positional: Vec<OsString>,
    pub(super) as_json: bool,
    pub(super) wants_help: bool,
    options: Vec<(String, OsString)>,
}

impl Arguments {
    /// Parses the options before a subcommand. The remaining arguments become positional.
    pub(super) fn parse_group(args: &[OsString]) -> Result<Self, Error> {
        let end = args.iter().position(|arg| !is_option(arg)).unwrap_or(args.len());
        let mut group = Self::parse_with(&args[..end], &[], &[])?;
        group.positional.extend_from_slice(&args[end..]);
        Ok(group)
    }

    /// Parses a subcommand's arguments. Each of `options` takes a value.
    pub(super) fn parse(args: &[OsString], options: &[&str]) -> Result<Self, Error> {
        Self::parse_with(args, options, &["--json"])
    }

    fn parse_with(args: &[OsString], options: &[&str], flags: &[&str]) -> Result<Self, Error> {
        let flags = [flags, &COMMON_FLAGS].concat();
        let mut parsed = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            if arg == "--" {
                parsed.positional.extend(args.by_ref().cloned());
            } else if !is_option(arg) {
                parsed.positional.push(arg.clone());
            } else if flags.iter().any(|flag| arg == flag) {
                parsed.as_json |= arg == "--json";
                parsed.wants_help |= arg == "--help";
            } else if arg.as_bytes()[1..].iter().all(|letter| b"hqv".contains(letter)) {
                parsed.wants_help |= arg.as_bytes().contains(&b'h');
            } else {
                let mut parts = arg.as_bytes().splitn(2, |byte| *byte == b'=');
                let name = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
                if !options.contains(&name.as_str()) {
                    return usage(format!("unknown option {arg:?}"));
                }
                let value = parts.next().map(OsStr::from_bytes);
                let Some(value) = value.or_else(|| args.next().map(OsString::as_os_str)) else {
                    return usage(format!("{name} requires a value"));
                };
                parsed.options.push((name, value.into()));
            }
        }
        Ok(parsed)
    }

    /// Returns the last value given for an option.
    pub(super) fn option(&self, name: &str) -> Option<&OsStr> {
        self.options.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_os_str())
    }

    pub(super) fn text(&self, name: &str) -> Option<Cow<'_, str>> {
        self.option(name).map(OsStr::to_string_lossy)
    }
}

/// Returns the arguments after `guest`, or `None` if it is not the subcommand.
pub(super) fn after_guest(args: &[OsString]) -> Option<&[OsString]> {
    let position = args.iter().position(|arg| !is_option(arg))?;
    (args[position] == "guest" && Arguments::parse_group(&args[..position]).is_ok())
        .then(|| &args[position + 1..])
}

/// Parses a number, which may have underscores between its digits.
pub(super) fn number<T: FromStr>(text: &OsStr) -> Result<T, Error> {
    let text = text.to_string_lossy();
    let has_digit_separators = text.split('_').collect::<Vec<_>>().windows(2).all(|pair| {
        pair[0].ends_with(|c: char| c.is_ascii_digit())
            && pair[1].starts_with(|c: char| c.is_ascii_digit())
    });
    match text.trim().replace('_', "").parse() {
        Ok(value) if has_digit_separators => Ok(value),
        _ => usage(format!("invalid number {text:?}")),
    }
}

fn is_option(arg: &OsStr) -> bool {
    arg.len() > 1 && arg.as_bytes().starts_with(b"-")
}
