//! Reads and writes the files of `/proc` and cgroups.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::str::FromStr;

use crate::sys;

pub(crate) fn read_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    while sys::read_into(&file, &mut bytes, 4_096)? > 0 {}
    Ok(bytes)
}

/// Returns a file's text, or `None` if it cannot be read. Invalid UTF-8 is replaced.
pub(crate) fn read(path: impl AsRef<Path>) -> Option<String> {
    let text = String::from_utf8(read_bytes(path).ok()?);
    Some(text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Returns the words of a file that parse as `T`; none if it cannot be read.
pub(crate) fn words<T: FromStr>(path: impl AsRef<Path>) -> Vec<T> {
    read(path).unwrap_or_default().split_ascii_whitespace().flat_map(str::parse).collect()
}

/// Returns the word after `key` on the line that starts with that word.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix([' ', '\t']))?;
    rest.split_ascii_whitespace().next()
}

pub(crate) fn counter(text: &str, key: &str) -> Option<u64> {
    field(text, key)?.parse().ok()
}

/// Writes to an existing file in one system call.
pub(crate) fn write(path: impl AsRef<Path>, text: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(text.as_bytes())
}

/// Returns the names in a directory that are numbers, such as PIDs.
pub(crate) fn numbered_entries(directory: impl AsRef<Path>) -> Vec<i32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}
