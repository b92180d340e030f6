//! Describes a path as a `FileEntry` of `records/api/file_models.py`.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::sys;
use crate::accounts::Table;

pub(super) struct Describer {
    users: Table,
    groups: Table,
}

impl Describer {
    pub(super) fn new() -> Self {
        Self { users: Table::users(), groups: Table::groups() }
    }

    pub(super) fn describe(&self, path: &Path) -> io::Result<Value> {
        let status = path.symlink_metadata()?;
        let attributes: Map<_, _> = sys::user_attributes(path)
            .iter()
            .map(|(name, value)| (name.to_string_lossy(), String::from_utf8_lossy(value)))
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let seconds_ns = status.mtime().saturating_mul(1_000_000_000);
        let mut entry = json!({
            "path": path.to_string_lossy(),
            "kind": kind(&status),
            "size_bytes": status.len(),
            "mode": status.mode() & 0o7777,
            "owner": self.users.name_of(status.uid()),
            "group": self.groups.name_of(status.gid()),
            "modified_ns": seconds_ns.saturating_add(status.mtime_nsec()),
            "attributes": attributes,
        });
        if status.is_symlink() {
            let target = path.canonicalize().or_else(|_| path.read_link()).unwrap_or_default();
            entry["target"] = target.to_string_lossy().into();
            entry["target_kind"] = path.metadata().map_or("", |status| kind(&status)).into();
        }
        Ok(entry)
    }
}

fn kind(status: &Metadata) -> &'static str {
    match status.mode() & libc::S_IFMT {
        libc::S_IFREG => "file",
        libc::S_IFDIR => "directory",
        libc::S_IFLNK => "symlink",
        _ => "other",
    }
}
