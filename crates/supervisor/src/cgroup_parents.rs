//! Finds Maxwell's own cgroups, and creates each command's cgroups in them.
//!
//! A command is metered on v2, or else on v1. If Maxwell cannot manage its v2 cgroup, it requests a
//! systemd scope.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::cgroup::Cgroup;
use crate::cgroup_delegation::{LEAF, enable_controllers, is_unlimited_scope, is_writable};
use crate::cgroup_memory::MemoryController;
use crate::kernel_files::read_bytes;
use crate::sys;
use crate::systemd_scope::join_scope;

pub(crate) const PREFIX: &str = "maxwell-";
/// The key of the v2 hierarchy, which `/proc/self/cgroup` lists without a controller.
const UNIFIED: &str = "";
const HIERARCHIES: [&str; 5] = [UNIFIED, "cpuacct", "freezer", "memory", "pids"];
/// An empty Maxwell cgroup older than this was leaked by a killed run.
const STALE_AGE: Duration = Duration::from_secs(60);

/// This process's cgroup directory in each hierarchy.
pub(crate) struct Parents(BTreeMap<&'static str, PathBuf>);

impl Parents {
    /// Prepares the hierarchies that `meter` may use; an empty name selects the first available.
    pub(crate) fn find(meter: &str) -> Self {
        if meter == "process-group" {
            return Self(BTreeMap::new());
        }
        let mut parents = Self::current();
        if meter == "cgroup-v1" {
            parents.0.remove(UNIFIED);
        } else {
            parents.delegate();
        }
        if meter == "cgroup-v2" {
            parents.0.remove("cpuacct");
        }
        parents.0.values().for_each(|parent| remove_stale(parent));
        parents
    }

    fn current() -> Self {
        let read = |path| read_bytes(path).unwrap_or_default();
        Self::parse(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"))
    }

    fn parse(mounts: &[u8], cgroups: &[u8]) -> Self {
        let locate = |name: &'static str| {
            let path = split(cgroups, b'\n').find_map(|line| {
                let mut fields = line.splitn(3, |&byte| byte == b':').skip(1);
                lists(fields.next()?, name).then_some(fields.next()?)
            })?;
            let path = PathBuf::from(OsString::from_vec(path.to_vec()));
            if path.components().any(|part| part == Component::ParentDir) {
                return None;
            }
            Some((name, split(mounts, b'\n').find_map(|mount| directory_in(mount, name, &path))?))
        };
        Self(HIERARCHIES.into_iter().filter_map(locate).collect())
    }

    /// Enables the v2 controllers, in a new systemd scope if necessary.
    fn delegate(&mut self) {
        let Some(directory) = self.0.get_mut(UNIFIED) else { return };
        if directory.ends_with(LEAF) {
            directory.pop();
        }
        let needs_scope = if is_writable(directory) {
            !enable_controllers(directory) && is_unlimited_scope(directory)
        } else {
            !sys::is_effectively_root()
        };
        if needs_scope && join_scope() {
            *self = Self::current();
            if let Some(scope) = self.0.get(UNIFIED) {
                enable_controllers(scope);
            }
        }
    }

    /// Creates a command's cgroups without limits; returns `None` if they are unavailable.
    pub(crate) fn create(&self) -> Option<Cgroup> {
        let name = format!("{PREFIX}{}-{}", sys::pid(), sys::now_ns());
        let create = |hierarchy: &str| {
            let directory = self.0.get(hierarchy)?.join(&name);
            // Several v1 controllers can share a hierarchy.
            let error = fs::create_dir(&directory).err();
            error.is_none_or(|error| error.kind() == ErrorKind::AlreadyExists).then_some(directory)
        };
        let unified = create(UNIFIED);
        let (version, accounting, freezer) = match &unified {
            Some(directory) => (2, directory.clone(), unified.clone()),
            None => (1, create("cpuacct")?, create("freezer")),
        };
        // A controller belongs to only one hierarchy.
        let controller = |name: &str| {
            let has_controller =
                |directory: &PathBuf| directory.join(format!("{name}.max")).exists();
            create(name).or_else(|| unified.clone().filter(has_controller))
        };
        let memory = controller("memory").map(|directory| MemoryController {
            is_v2: Some(&directory) == unified.as_ref(),
            directory,
        });
        Some(Cgroup { version, accounting, freezer, limits: controller("pids"), memory })
    }
}

fn split(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    text.split(move |&byte| byte == separator)
}

fn lists(names: &[u8], name: &str) -> bool {
    split(names, b',').any(|listed| listed == name.as_bytes())
}

/// Returns the directory of the cgroup `path`, if this line of `mountinfo` mounts it.
fn directory_in(mount: &[u8], hierarchy: &str, path: &Path) -> Option<PathBuf> {
    let fields: Vec<_> = split(mount, b' ').collect();
    let kind = *fields.iter().skip_while(|field| **field != b"-").nth(1)?;
    let is_match = match hierarchy {
        UNIFIED => kind == b"cgroup2",
        _ => kind == b"cgroup" && lists(fields.last()?, hierarchy),
    };
    if !is_match {
        return None;
    }
    // A container's cgroup may be the mount's root, or lie outside the mounted subtree.
    let relative = path.strip_prefix(unescape(fields.get(3)?)).ok()?;
    Some(unescape(fields.get(4)?).components().chain(relative.components()).collect())
}

/// Decodes the octal escapes of `mountinfo`.
fn unescape(mut text: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some(&byte) = text.split_off_first() {
        let digits = text.get(..3).filter(|_| byte == b'\\');
        let escaped =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        if escaped.is_some() {
            text = &text[3..];
        }
        path.push(escaped.unwrap_or(byte));
    }
    OsString::from_vec(path).into()
}

/// Removes empty cgroups left behind when Maxwell and a supervisor were both killed.
fn remove_stale(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let suffix = name.as_bytes().strip_prefix(PREFIX.as_bytes()).unwrap_or_default();
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if suffix.first().is_some_and(u8::is_ascii_digit) && age() > Some(STALE_AGE) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &[u8] = b"1 0 0:1 / /a\\040b rw shared:1 - cgroup2 none rw\n\
        2 0 0:2 /box /cpu rw - cgroup none rw,cpu,cpuacct\n\
        3 0 0:3 /box /memory rw - cgroup none rw,memory\n\
        4 0 0:4 / /pids rw - cgroup none rw,pids\n";
    const CGROUPS: &[u8] = b"3:pids:/../up\n2:memory:/boxer\n1:cpu,cpuacct:/box\n0::/x:y\n";

    #[test]
    fn only_cgroups_inside_a_mount_are_found() {
        let expected = [(UNIFIED, "/a b/x:y".into()), ("cpuacct", "/cpu".into())];
        assert_eq!(Parents::parse(MOUNTS, CGROUPS).0, BTreeMap::from(expected));
    }

    #[test]
    fn damaged_mount_tables_do_not_panic() {
        for index in 0..MOUNTS.len() {
            for byte in *b" \n\\-\xff" {
                let mut damaged = MOUNTS.to_vec();
                damaged[index] = byte;
                Parents::parse(&damaged, &CGROUPS[..CGROUPS.len() - index % 8]);
            }
        }
    }
}
