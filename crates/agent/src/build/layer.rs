//! Writes the root's changes as an OCI layer: a tar archive in which `.wh.NAME` marks a deletion.
//!
//! `runtimes/vm/images/layer_check.py` accepts only this form: GNU headers, and each directory before its
//! entries. Sockets, FIFOs, devices and extended attributes are left out.
//!
//! `scan` lists everything that differs from the image, even what earlier layers include. `write`
//! skips the paths whose `version` is the same in `earlier`, except for directories. A path that is
//! gone gets a *whiteout*, the `.wh.` entry, unless its directory is gone too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use crate::archive::pack::set_name;
use crate::archive::{BUFFER_BYTES, at, if_exists};
use crate::files::layers::Layers;

/// The working directory of the init process; see `disk.rs`.
const STORAGE: &str = "/proc/1/cwd";
/// Holds the path and version of each change that earlier layers include.
const RECORD: &str = "disk/layers";
const EXCLUDED: [&str; 6] =
    ["dev", "etc/hosts", crate::proxy::login::PROFILE, "proc", "run/maxwell", "sys"];
const WHITEOUT: &str = ".wh.";
const DELETED: &str = "deleted";

/// The location and attributes of each path that differs from the image; `None` if it is deleted.
type Changes = BTreeMap<PathBuf, Option<(PathBuf, Metadata)>>;
type Versions = BTreeMap<PathBuf, String>;

/// Writes all changes since the VM started.
pub(super) fn write_all(output: impl Write) -> io::Result<()> {
    write(&scan()?, &Versions::new(), output)
}

/// Writes the changes since the previous call.
pub(super) fn write_next(output: impl Write) -> io::Result<()> {
    let changes = scan()?;
    let record = if_exists(fs::read(RECORD))?.unwrap_or_default();
    let fields: Vec<_> = record.split(|&byte| byte == 0).map(OsStr::from_bytes).collect();
    let earlier =
        fields.as_chunks::<2>().0.iter().map(|x| (x[0].into(), x[1].to_string_lossy().into()));
    write(&changes, &earlier.collect(), output)?;
    let mut record = Vec::new();
    for (path, change) in &changes {
        let version = version(change.as_ref());
        record.extend([path.as_os_str().as_bytes(), b"\0", version.as_bytes(), b"\0"].concat());
    }
    fs::write(RECORD, record)
}

fn version(change: Option<&(PathBuf, Metadata)>) -> String {
    change.map_or(DELETED.into(), |(_, x)| {
        format!("{} {} {} {}.{}", x.dev(), x.ino(), x.len(), x.ctime(), x.ctime_nsec())
    })
}

fn scan() -> io::Result<Changes> {
    std::env::set_current_dir(STORAGE).map_err(at(Path::new(STORAGE)))?;
    let layers = Layers { base: "image".into(), upper: "disk/root".into() };
    let (mut changes, mut pending) = (Changes::new(), vec![layers.root(true)?]);
    while let Some(directory) = pending.pop() {
        let mut entries = Vec::new();
        let listed = layers.list(&directory, |name, entry| entries.push((name, entry)));
        if_exists(listed.map_err(at(&directory.path)))?;
        for (name, entry) in entries {
            let path = directory.path.join(&name);
            let Some(entry) = if_exists(entry.map_err(at(&path)))? else { continue };
            if EXCLUDED.iter().any(|excluded| path == Path::new(excluded)) {
                continue;
            }
            if name.as_bytes().starts_with(WHITEOUT.as_bytes()) {
                let reason = format!("An image cannot hold a name that starts with {WHITEOUT}");
                return Err(at(&path)(io::Error::other(reason)));
            }
            if entry.current.as_ref().is_some_and(Metadata::is_dir) {
                pending.extend(if_exists(layers.enter(&directory, &path, &entry))?.flatten());
            }
            let location = entry.source.unwrap_or_else(|| layers.upper.join(&path));
            changes.insert(path, entry.current.map(|status| (location, status)));
        }
    }
    Ok(changes)
}

fn write(changes: &Changes, earlier: &Versions, output: impl Write) -> io::Result<()> {
    // Dropping the builder would add the end marker to an incomplete archive.
    let mut tar = ManuallyDrop::new(Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output)));
    let (mut links, mut directories) = (HashMap::new(), BTreeSet::from([Path::new("")]));
    for path in changes.keys().chain(earlier.keys()).collect::<BTreeSet<_>>() {
        let change = changes.get(path).and_then(Option::as_ref);
        if change.is_some_and(|(_, status)| status.is_dir()) {
            directories.insert(path);
        } else if earlier.get(path) == Some(&version(change)) {
            continue;
        }
        if let Some((location, status)) = change {
            if_exists(append(&mut tar, path, location, status, &mut links).map_err(at(path)))?;
        } else if path.parent().is_some_and(|parent| directories.contains(parent)) {
            let mut name = OsString::from(WHITEOUT);
            name.push(path.file_name().unwrap_or_default());
            append_header(&mut tar, &path.with_file_name(name), header(None), Path::new(""))?;
        }
    }
    tar.finish()?;
    tar.get_mut().flush()
}

/// Appends a file, or fails with `NotFound` before it writes anything.
fn append(
    tar: &mut Builder<impl Write>,
    path: &Path,
    location: &Path,
    status: &Metadata,
    links: &mut HashMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    let mut header = header(Some(status));
    if status.is_symlink() {
        return append_header(tar, path, header, &location.read_link()?);
    }
    if status.is_dir() {
        return append_header(tar, path, header, Path::new(""));
    }
    if let Some(first) = links.get(&(status.dev(), status.ino())) {
        header.set_entry_type(EntryType::Link);
        return append_header(tar, path, header, first);
    }
    // A running program may have replaced the file, or may be truncating it.
    let flags = libc::O_NONBLOCK | libc::O_NOFOLLOW;
    let opened = File::options().read(true).custom_flags(flags).open(location);
    let is_whiteout = |error: &io::Error| error.raw_os_error() == Some(libc::ENXIO);
    let file =
        opened.map_err(|x| if is_whiteout(&x) { io::ErrorKind::NotFound.into() } else { x })?;
    let size = file.metadata()?.len();
    header.set_size(size);
    append_header(tar, path, header, Path::new(""))?;
    let content: &mut dyn Read = &mut file.take(size).chain(io::repeat(0));
    io::copy(&mut content.take(size.next_multiple_of(512)), tar.get_mut())?;
    if status.nlink() > 1 {
        links.insert((status.dev(), status.ino()), Path::new(".").join(path));
    }
    Ok(())
}

fn header(status: Option<&Metadata>) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    if let Some(status) = status {
        header.set_metadata(status);
        header.set_mode(status.mode() & 0o7777);
        header.set_mtime(status.mtime().try_into().unwrap_or(0));
    }
    header.set_size(0);
    header
}

fn append_header(
    tar: &mut Builder<impl Write>,
    path: &Path,
    mut header: Header,
    target: &Path,
) -> io::Result<()> {
    let (name, target) = (Path::new(".").join(path), target.as_os_str().as_bytes());
    let fields = header.as_old_mut();
    set_name(tar, &mut fields.name, name.as_os_str().as_bytes(), EntryType::GNULongName)?;
    set_name(tar, &mut fields.linkname, target, EntryType::GNULongLink)?;
    header.set_cksum();
    tar.get_mut().write_all(header.as_bytes())
}
