//! Reads the two layers of a share as overlayfs combines them, but without its unchanged parts.
//!
//! The *base* is the host's read-only copy, and the *upper* layer has the guest's changes, in the
//! format of Linux's `Documentation/filesystems/overlayfs.rst`. A *whiteout* marks a deletion.
//!
//! A caller walks down from `root`: it calls `list` for a directory, and `enter` for each entry. In
//! a directory that `is_in_place`, only the upper layer's names can have changed. In any other,
//! such as a renamed or an *opaque* one that hides the base, every name in the base may have too.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::disk::{BASE, DISK};
use crate::sys;

pub(crate) struct Layers {
    pub(crate) base: PathBuf,
    pub(crate) upper: PathBuf,
}

/// A directory as the command sees it, or one that the command has removed from the base.
#[derive(Default)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    /// Whether the base has a directory at `path`.
    is_in_base: bool,
    is_in_upper: bool,
    /// The directory of the base whose entries show through. A rename makes it differ from `path`.
    source: Option<PathBuf>,
    /// Whether the entries that show through have always been at this path.
    is_in_place: bool,
}

/// A name that may have changed.
#[derive(Default)]
pub(crate) struct Entry {
    /// The entry that the command sees. `None` for a whiteout or any other special file.
    pub(crate) current: Option<Metadata>,
    /// The entry at the same path in the base.
    pub(crate) original: Option<Metadata>,
    /// The location of `current`, unless it is in the upper layer.
    pub(crate) source: Option<PathBuf>,
}

impl Layers {
    pub(crate) fn new(index: u64) -> Self {
        Self { base: format!("{BASE}/{index}").into(), upper: format!("{DISK}/{index}").into() }
    }

    pub(crate) fn root(&self, is_overlay: bool) -> io::Result<Directory> {
        Ok(Directory {
            path: PathBuf::new(),
            is_in_base: true,
            // A VM may have been killed before its first write reached the disk.
            is_in_upper: self.upper.try_exists()?,
            source: is_overlay.then(|| self.base.clone()),
            is_in_place: is_overlay,
        })
    }

    /// Calls `visit` for each name of a directory that may have changed, in order.
    pub(crate) fn list(
        &self,
        directory: &Directory,
        mut visit: impl FnMut(OsString, io::Result<Entry>),
    ) -> io::Result<()> {
        let base = directory.is_in_base.then(|| self.base.join(&directory.path));
        // Each layer hides the previous one.
        let mut names = BTreeMap::new();
        if !directory.is_in_place {
            for entry in base.as_ref().map(fs::read_dir).transpose()?.into_iter().flatten() {
                names.insert(entry?.file_name(), None);
            }
        }
        let source = directory.source.clone().filter(|_| !directory.is_in_place);
        let upper = directory.is_in_upper.then(|| self.upper.join(&directory.path));
        for (layer, is_source) in [(source, true), (upper, false)] {
            for entry in layer.map(fs::read_dir).transpose()?.into_iter().flatten() {
                let entry = entry?;
                names.insert(entry.file_name(), Some((entry, is_source)));
            }
        }
        for (name, found) in names {
            let describe = || {
                let mut entry = Entry::default();
                if let Some(base) = &base {
                    entry.original = find(&base.join(&name))?;
                }
                if let Some((found, is_source)) = found {
                    entry.current = Some(found.metadata()?).filter(is_copied);
                    entry.source = is_source.then(|| found.path());
                }
                Ok(entry)
            };
            let entry = describe();
            visit(name, entry);
        }
        Ok(())
    }

    /// Returns the directory at `path`, if the entry is or was one.
    pub(crate) fn enter(
        &self,
        parent: &Directory,
        path: &Path,
        entry: &Entry,
    ) -> io::Result<Option<Directory>> {
        let is_in_base = entry.original.as_ref().is_some_and(Metadata::is_dir);
        let empty = || Directory { path: path.into(), is_in_base, ..Directory::default() };
        if !entry.current.as_ref().is_some_and(Metadata::is_dir) {
            return Ok(is_in_base.then(empty));
        }
        if entry.source.is_some() {
            return Ok(Some(Directory { source: entry.source.clone(), ..empty() }));
        }
        let mut directory = Directory { is_in_upper: true, ..empty() };
        let upper = self.upper.join(path);
        if sys::attribute(&upper, c"trusted.overlay.opaque")?.is_none_or(|value| value != "y") {
            let redirect = sys::attribute(&upper, c"trusted.overlay.redirect")?;
            let name = Path::new(redirect.as_deref().or(path.file_name()).unwrap_or_default());
            let source = match name.strip_prefix("/") {
                Ok(from_root) => Some(self.base.join(from_root)),
                Err(_) => parent.source.as_ref().map(|source| source.join(name)),
            };
            if let Some(source) = source
                && find(&source)?.is_some_and(|found| found.is_dir())
            {
                directory.source = Some(source);
                directory.is_in_place = parent.is_in_place && redirect.is_none();
            }
        }
        Ok(Some(directory))
    }
}

fn find(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn is_copied(metadata: &Metadata) -> bool {
    metadata.is_file() || metadata.is_dir() || metadata.is_symlink()
}
