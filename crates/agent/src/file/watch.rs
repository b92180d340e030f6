//! Reports the changes in a directory, each as a `FileEvent` of `records/api/file_models.py`.
//!
//! Maxwell's own tools write a *staged* file under a temporary name, and then rename it. Events for
//! such names are hidden, and a rename over an existing file is reported as a write.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::inotify::{
    AddWatchFlags as Flags, InitFlags, Inotify, InotifyEvent, WatchDescriptor,
};
use serde_json::json;

use super::children;
use super::entry::Describer;
use crate::archive::{at, staged};

const EVENTS: Flags = Flags::IN_CREATE
    .union(Flags::IN_MODIFY)
    .union(Flags::IN_ATTRIB)
    .union(Flags::IN_DELETE)
    .union(Flags::IN_MOVE)
    .union(Flags::IN_MOVE_SELF)
    .union(Flags::IN_ONLYDIR)
    .union(Flags::from_bits_retain(libc::IN_EXCL_UNLINK));

struct Watcher<'a, W> {
    inotify: Inotify,
    root: &'a Path,
    directories: HashMap<WatchDescriptor, PathBuf>,
    is_recursive: bool,
    describer: Option<Describer>,
    /// The cookie of the last rename of a staged file that replaces another.
    replacement: Option<u32>,
    output: W,
}

/// Prints events until the directory is gone or events are lost.
pub(super) fn watch(
    root: &Path,
    is_recursive: bool,
    describer: Option<Describer>,
    output: impl Write,
) -> io::Result<()> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    let directories = HashMap::new();
    let mut watcher =
        Watcher { inotify, root, directories, is_recursive, describer, replacement: None, output };
    watcher.add(root, false).map_err(at(root))?;
    writeln!(watcher.output, r#"{{"kind":"ready"}}"#)?;
    loop {
        watcher.output.flush()?;
        for event in watcher.inotify.read_events()? {
            watcher.handle(event).map_err(at(root))?;
        }
    }
}

impl<W: Write> Watcher<'_, W> {
    /// Watches a directory. The content of a new one may be older than the watch, so it is reported.
    fn add(&mut self, directory: &Path, is_new: bool) -> io::Result<()> {
        let flags = if directory == self.root { EVENTS } else { EVENTS | Flags::IN_DONT_FOLLOW };
        let descriptor = self.inotify.add_watch(directory, flags).map_err(|error| match error {
            Errno::ENOSPC => io::Error::other("Has more directories than inotify can watch"),
            other => other.into(),
        })?;
        self.directories.insert(descriptor, directory.into());
        if !self.is_recursive {
            return Ok(());
        }
        for path in children(directory)? {
            let Ok(status) = path.symlink_metadata() else { continue };
            if path.file_name().is_some_and(staged::is_temporary) {
                continue;
            }
            if is_new {
                self.emit("create", &path)?;
            }
            if is_new && status.is_file() && status.len() > 0 {
                self.emit("write", &path)?;
            }
            if status.is_dir() {
                self.add_below(&path, is_new)?;
            }
        }
        Ok(())
    }

    /// Skips a subdirectory that has vanished, or that the user may not read.
    fn add_below(&mut self, directory: &Path, is_new: bool) -> io::Result<()> {
        use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        match self.add(directory, is_new) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
                Ok(())
            }
            other => other,
        }
    }

    fn handle(&mut self, event: InotifyEvent) -> io::Result<()> {
        let has = |flags| event.mask.intersects(flags);
        if has(Flags::IN_Q_OVERFLOW) {
            return Err(io::Error::other("Changes were lost, because the event queue overflowed"));
        }
        let Some(directory) = self.directories.get(&event.wd) else { return Ok(()) };
        let Some(name) = event.name else {
            if directory == self.root && has(Flags::IN_IGNORED | Flags::IN_MOVE_SELF) {
                return Err(io::Error::new(ErrorKind::NotFound, "Was removed or renamed"));
            }
            if has(Flags::IN_IGNORED) {
                self.directories.remove(&event.wd);
            }
            return Ok(());
        };
        if staged::is_temporary(&name) {
            if has(Flags::IN_MOVED_FROM) && staged::is_replacement(&name) {
                self.replacement = Some(event.cookie);
            }
            return Ok(());
        }
        // Changes to a file from `O_TMPFILE` come with the name `#INODE`.
        let is_numbered = name.to_str().and_then(|x| x.strip_prefix('#')?.parse::<u64>().ok());
        let path = directory.join(name);
        if is_numbered.is_some() && has(Flags::IN_MODIFY | Flags::IN_ATTRIB) && !path.exists() {
            return Ok(());
        }
        let kind = match event.mask.difference(Flags::IN_ISDIR) {
            Flags::IN_MOVED_TO if self.replacement == Some(event.cookie) => "write",
            Flags::IN_CREATE | Flags::IN_MOVED_TO => "create",
            Flags::IN_DELETE => "remove",
            Flags::IN_MOVED_FROM => "rename",
            _ if has(Flags::IN_MODIFY) => "write",
            _ => "chmod",
        };
        self.emit(kind, &path)?;
        if self.is_recursive && has(Flags::IN_ISDIR) {
            if has(Flags::IN_CREATE | Flags::IN_MOVED_TO) {
                self.add_below(&path, true)?;
            } else if has(Flags::IN_MOVED_FROM) {
                for (descriptor, _) in self.directories.extract_if(|_, x| x.starts_with(&path)) {
                    let _ = self.inotify.rm_watch(descriptor);
                }
            }
        }
        Ok(())
    }

    fn emit(&mut self, kind: &str, path: &Path) -> io::Result<()> {
        let describer = self.describer.as_ref().filter(|_| !matches!(kind, "remove" | "rename"));
        let entry = describer.and_then(|describer| describer.describe(path).ok());
        let name = path.strip_prefix(self.root).unwrap_or(path).to_string_lossy();
        writeln!(self.output, "{}", json!({"kind": kind, "name": name, "entry": entry}))
    }
}
