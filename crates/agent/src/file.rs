//! The `file` role: inspects and changes single paths for `node/http/job_files.py`.
//!
//! It runs inside the sandbox as the requested user, and prints results as lines of JSON.

mod entry;
mod store;
mod sys;
mod tree;
mod watch;

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;

use self::entry::Describer;
use crate::accounts::{Account, Table};
use crate::archive::{BUFFER_BYTES, at, if_exists, raw_stdout, special_file};

const ENTRIES_MAX: usize = 100_000;

/// Runs `file [owner USER] ACTION PATH [ARGUMENT...]`.
pub(crate) fn run(args: &[OsString]) -> io::Result<()> {
    match args {
        [word, owner, rest @ ..] if word == "owner" => {
            let account =
                Account::find(&owner.to_string_lossy(), &Table::users(), &Table::groups());
            let account = account.ok_or(io::Error::new(ErrorKind::InvalidInput, "unknown user"))?;
            sys::create_files_as(account.user.uid, account.user.gid)?;
            act(rest, account.home.as_ref())
        }
        _ => act(args, env::var_os("HOME").unwrap_or_else(|| "/".into()).as_ref()),
    }
}

fn act(args: &[OsString], home: &Path) -> io::Result<()> {
    let usage = || io::Error::other("usage: file ACTION PATH [ARGUMENT...]");
    let [action, name, rest @ ..] = args else { return Err(usage()) };
    let (mut path, describer) = (absolute(name, home)?, Describer::new());
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, raw_stdout()?);
    match (action.to_str().ok_or_else(usage)?, rest) {
        ("stat", []) => {}
        ("list", [depth]) => {
            let depth = depth.to_str().and_then(|text| text.parse().ok()).ok_or_else(usage)?;
            let children = children(&path).map_err(at(&path))?;
            list(children, depth, &describer, &mut 0, &mut output)?;
            return output.flush();
        }
        ("read", []) => return read(&path, &mut output).map_err(at(&path)),
        ("write", [_, _]) if name.as_bytes().ends_with(b"/") => {
            return Err(at(&path)(Errno::EISDIR.into()));
        }
        ("write", [attributes, prefix]) => {
            let attributes = serde_json::from_slice(attributes.as_bytes())?;
            store::store(&path, &attributes, prefix).map_err(at(&path))?;
        }
        ("mkdir", []) => tree::make_directory(&path).map_err(at(&path))?,
        ("move", [destination]) => {
            let source = std::mem::replace(&mut path, absolute(destination, home)?);
            tree::relocate(&source, &path)?;
        }
        ("remove", []) => return tree::remove(&path).map_err(at(&path)),
        ("watch", flags) => {
            let has = |name| flags.iter().any(|flag| flag == name);
            let describer = has("entries").then_some(describer);
            return watch::watch(&path, has("recursive"), describer, output);
        }
        _ => return Err(usage()),
    }
    writeln!(output, "{}", describer.describe(&path).map_err(at(&path))?)?;
    output.flush()
}

/// Expands `~`, and removes `.` and `..`. Only a symlink before `..` is resolved.
fn absolute(name: &OsStr, home: &Path) -> io::Result<PathBuf> {
    let path = match Path::new(name).strip_prefix("~") {
        Ok(rest) => home.join(rest),
        Err(_) => name.into(),
    };
    let mut clean = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part != Component::ParentDir {
            clean.push(part);
            continue;
        }
        if clean.is_symlink() {
            clean = clean.canonicalize().map_err(at(&clean))?;
        }
        clean.pop();
    }
    Ok(clean)
}

fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.sort_unstable_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    Ok(paths)
}

/// Prints a tree without the entries that vanish. `PATH_MAX` bounds the recursion.
fn list(
    paths: Vec<PathBuf>,
    depth: u64,
    describer: &Describer,
    count: &mut usize,
    output: &mut impl Write,
) -> io::Result<()> {
    for path in paths {
        let Some(entry) = if_exists(describer.describe(&path)).map_err(at(&path))? else {
            continue;
        };
        *count += 1;
        if *count > ENTRIES_MAX {
            let reason = format!("The listing has more than {ENTRIES_MAX} entries");
            return Err(at(&path)(io::Error::other(reason)));
        }
        writeln!(output, "{entry}")?;
        if depth > 1 && entry["kind"] == "directory" {
            let below = if_exists(children(&path)).map_err(at(&path))?.unwrap_or_default();
            list(below, depth - 1, describer, count, output)?;
        }
    }
    Ok(())
}

fn read(path: &Path, output: &mut impl Write) -> io::Result<()> {
    // Opening a device can have effects, and the path may change before it is opened.
    require_regular(&path.metadata()?)?;
    let mut file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    require_regular(&file.metadata()?)?;
    // Splicing would pass on pages that the job can still change.
    io::copy(&mut (&mut file as &mut dyn io::Read), output)?;
    output.flush()
}

fn require_regular(status: &fs::Metadata) -> io::Result<()> {
    if status.is_dir() {
        return Err(Errno::EISDIR.into());
    }
    status.is_file().then_some(()).ok_or_else(special_file)
}

fn create_parents(path: &Path) -> io::Result<()> {
    match path.parent().map_or(Ok(()), fs::create_dir_all) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(Errno::ENOTDIR.into()),
        other => other,
    }
}
