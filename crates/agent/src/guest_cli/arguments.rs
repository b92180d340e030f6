//! Parses arguments with the rules and messages of click.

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
        let known = [options, flags, &COMMON_FLAGS].concat();
        let mut parsed = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            if arg == "--" {
                parsed.positional.extend(args.by_ref().cloned());
            } else if !is_option(arg) {
                parsed.positional.push(arg.clone());
            } else if !arg.as_bytes().starts_with(b"--") {
                for letter in arg.to_string_lossy().chars().skip(1) {
                    if !"hqv".contains(letter) {
                        return usage(format!("no such option '-{letter}'"));
                    }
                    parsed.wants_help |= letter == 'h';
                }
            } else {
                let mut parts = arg.as_bytes().splitn(2, |byte| *byte == b'=');
                let name = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
                let value = parts.next().map(OsStr::from_bytes);
                if options.contains(&name.as_str()) {
                    let Some(value) = value.or_else(|| args.next().map(OsString::as_os_str)) else {
                        return usage(format!("option '{name}' requires an argument"));
                    };
                    parsed.options.push((name, value.into()));
                } else if !known.contains(&name.as_str()) {
                    return Err(unknown("option", &name, &known));
                } else if value.is_some() {
                    return usage(format!("option '{name}' does not take a value"));
                } else {
                    parsed.as_json |= name == "--json";
                    parsed.wants_help |= name == "--help";
                }
            }
        }
        Ok(parsed)
    }

    /// Returns the last value given for an option.
    pub(super) fn option(&self, name: &str) -> Option<&OsStr> {
        self.options.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_os_str())
    }

    pub(super) fn check_count(&self, positional_max: usize) -> Result<(), Error> {
        let extra = self.positional.iter().skip(positional_max);
        match extra.map(|arg| arg.to_string_lossy()).collect::<Vec<_>>().as_slice() {
            [] => Ok(()),
            [one] => usage(format!("got unexpected extra argument ({one})")),
            many => usage(format!("got unexpected extra arguments ({})", many.join(" "))),
        }
    }
}

/// Returns the arguments after `guest`, or `None` if it is not the subcommand.
pub(super) fn after_guest(args: &[OsString]) -> Option<&[OsString]> {
    let position = args.iter().position(|arg| !is_option(arg))?;
    (args[position] == "guest" && Arguments::parse_group(&args[..position]).is_ok())
        .then(|| &args[position + 1..])
}

pub(super) fn number<T: FromStr>(text: &OsStr, name: &str, kind: &str) -> Result<T, Error> {
    let text = text.to_string_lossy();
    let has_digit_separators = text.split('_').collect::<Vec<_>>().windows(2).all(|pair| {
        pair[0].ends_with(|c: char| c.is_ascii_digit())
            && pair[1].starts_with(|c: char| c.is_ascii_digit())
    });
    match text.trim().replace('_', "").parse() {
        Ok(value) if has_digit_separators => Ok(value),
        _ => usage(format!("invalid value for '{name}': '{text}' is not a valid {kind}")),
    }
}

/// Returns the error for an unknown option or command, with the most similar known name.
pub(super) fn unknown(kind: &str, name: &str, known: &[&str]) -> Error {
    let score = |other: &&str| {
        let common = common_length(name.as_bytes(), other.as_bytes());
        200 * common / (name.len() + other.len())
    };
    let closest = known.iter().copied().max_by_key(score).filter(|other| score(other) >= 60);
    let suggestion = closest.map(|other| format!(". Did you mean '{other}'?")).unwrap_or_default();
    Error::Usage(format!("no such {kind} '{name}'{suggestion}"))
}

/// Returns the length of the longest common subsequence.
fn common_length(first: &[u8], second: &[u8]) -> usize {
    let mut row = vec![0; second.len() + 1];
    for left in first {
        let mut diagonal = 0;
        for (index, right) in second.iter().enumerate() {
            let length = if left == right { diagonal + 1 } else { row[index].max(row[index + 1]) };
            diagonal = std::mem::replace(&mut row[index + 1], length);
        }
    }
    row[second.len()]
}

fn is_option(arg: &OsStr) -> bool {
    arg.len() > 1 && arg.as_bytes().starts_with(b"-")
}
