//! The COPY step: places the files of an archive whose names start at the client's directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tar::{Archive, Entry, EntryType};

use super::create_directories;
use crate::accounts::Account;
use crate::archive::{BUFFER_BYTES, at, if_exists, special_file};

/// Copies a file, the content of a directory, or the matches of a pattern.
pub(super) fn copy(
    archive: &Path,
    source: &str,
    destination: &str,
    owner: &Account,
    mode: Option<u32>,
) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in Archive::new(File::open(archive)?).entries_with_seek()? {
        let entry = entry?;
        names.push((clean(&entry.path()?), entry.header().entry_type().is_dir()));
    }
    if names.is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, format!("no files match {source}")));
    }
    let is_directory = destination.ends_with('/') || Path::new(destination).is_dir();
    let prefix = replaced_prefix(&clean(Path::new(source)), &names, is_directory);
    let mut placed = BTreeMap::new();
    let input = BufReader::with_capacity(BUFFER_BYTES, File::open(archive)?);
    for entry in Archive::new(input).entries()? {
        let mut entry = entry?;
        let name = clean(&entry.path()?);
        let Ok(rest) = name.strip_prefix(&prefix) else { continue };
        let target: PathBuf =
            Path::new(destination).components().chain(rest.components()).collect();
        create_directories(target.parent().unwrap_or(&target), owner)?;
        place(&mut entry, &target, &placed, owner, mode).map_err(at(&target))?;
        placed.insert(name, target);
    }
    if placed.is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, format!("the upload lacks {source}")));
    }
    Ok(())
}

/// Returns the part of each name that the destination replaces. `names` lists the archive's
/// entries, each with whether it is a directory, and `is_directory` describes the destination. The
/// result is `a/b.txt` for the single file `a/b.txt`, or `a` if the destination is a directory. It
/// is also `a` for the directory `a`, and for the matches of `a/*.txt`.
fn replaced_prefix(source: &Path, names: &[(PathBuf, bool)], is_directory: bool) -> PathBuf {
    let is_single = !source.ends_with("*") && !source.ends_with("**");
    match names {
        [(name, false)] if name == source || (is_single && !is_directory && is_pattern(source)) => {
            if is_directory { name.parent().unwrap_or(name) } else { name }.into()
        }
        _ if names.iter().all(|(name, _)| name.starts_with(source)) => source.into(),
        _ => source.components().take_while(|part| !is_pattern(part.as_ref())).collect(),
    }
}

fn is_pattern(path: &Path) -> bool {
    path.to_string_lossy().contains(['*', '?', '[', '{'])
}

fn clean(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => drop(result.pop()),
            _ => {}
        }
    }
    result
}

fn place(
    entry: &mut Entry<impl Read>,
    target: &Path,
    placed: &BTreeMap<PathBuf, PathBuf>,
    owner: &Account,
    mode: Option<u32>,
) -> io::Result<()> {
    let kind = entry.header().entry_type();
    if kind.is_dir() && target.is_dir() {
        return Ok(());
    }
    if_exists(fs::remove_file(target))?;
    let link = entry.link_name()?.unwrap_or_default().into_owned();
    match kind {
        EntryType::Directory => fs::create_dir(target)?,
        EntryType::Symlink => symlink(link, target)?,
        EntryType::Link => {
            return fs::hard_link(placed.get(&clean(&link)).ok_or(ErrorKind::NotFound)?, target);
        }
        EntryType::Regular => {
            let mut file = File::create_new(target)?;
            io::copy(entry, &mut file)?;
            let age = Duration::from_secs(entry.header().mtime().unwrap_or(0));
            file.set_modified(UNIX_EPOCH.checked_add(age).unwrap_or(UNIX_EPOCH))?;
        }
        _ => return Err(special_file()),
    }
    // A change of owner clears the setuid bit, so it comes first.
    lchown(target, Some(owner.user.uid), Some(owner.user.gid))?;
    if !kind.is_symlink() {
        let mode = mode.map_or_else(|| entry.header().mode(), Ok)?;
        fs::set_permissions(target, Permissions::from_mode(mode & 0o7777))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Path, clean, replaced_prefix};

    #[test]
    fn destination_replaces_a_file_a_directory_or_the_start_of_a_pattern() {
        let cases: [(&str, &[&str], bool, &str); 9] = [
            ("a/b", &["a/b"], false, "a/b"),
            ("./a/b", &["a/b"], true, "a"),
            ("a/", &["a/", "a/b"], false, "a"),
            ("a", &["a/b"], false, "a"),
            (".", &["b"], false, ""),
            ("a/*", &["a/b"], false, "a"),
            ("a/*.jar", &["a/b.jar"], false, "a/b.jar"),
            ("a/*.jar", &["a/b.jar", "a/c.jar"], false, "a"),
            ("[id]", &["[id]/", "[id]/b"], true, "[id]"),
        ];
        for (source, names, is_directory, expected) in cases {
            let names: Vec<_> =
                names.iter().map(|x| (clean(x.as_ref()), x.ends_with('/'))).collect();
            let prefix = replaced_prefix(&clean(source.as_ref()), &names, is_directory);
            assert_eq!(prefix, Path::new(expected), "{source}");
        }
    }
}
