//! Creates the shares from the host's stream.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, FileTimes, Permissions};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, BufRead, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::mounts::Mounts;
use super::stream::{self, COMPLETE, Kind, Record};
use super::{FileVersion, Share, Shares, Version};

/// Change times advance once per timer tick, so a younger file could change unnoticed.
const SETTLED_NS: i64 = 20_000_000;

pub(super) fn receive(input: &mut impl BufRead, mounts: &impl Mounts) -> io::Result<Shares> {
    let mut receiver = Receiver::default();
    let mut path = Vec::new();
    loop {
        let record = Record::read(input, &mut path)?;
        if record.kind == Kind::End {
            return receiver.finish(record.size, mounts);
        }
        receiver.create(&record, input, mounts).map_err(|error| {
            let path = OsStr::from_bytes(record.path).display();
            io::Error::new(error.kind(), format!("{path}: {error}"))
        })?;
    }
}

#[derive(Default)]
struct Receiver {
    shares: Vec<Share>,
    read_only: Vec<PathBuf>,
    /// Directory modes and times, which are set after the directories are filled.
    directories: Vec<(PathBuf, u16, i64)>,
    newest_ctime_ns: i64,
}

impl Receiver {
    fn create(
        &mut self,
        record: &Record,
        input: &mut impl BufRead,
        mounts: &impl Mounts,
    ) -> io::Result<()> {
        let name = OsStr::from_bytes(record.path);
        match record.kind {
            Kind::Share | Kind::ReadOnlyShare => return self.add_share(record, mounts),
            Kind::Alias => return create_alias(Path::new(name), &read_target(record, input)?),
            _ => {}
        }
        let share = self.shares.last_mut().ok_or(io::ErrorKind::InvalidData)?;
        let path = share.root.join(name);
        match record.kind {
            Kind::Directory => {
                fs::create_dir(&path)?;
                share.entries.insert(name.into(), Version::Directory { mode: record.mode });
                self.directories.push((path, record.mode, record.mtime_ns));
            }
            Kind::Symlink => {
                let target = read_target(record, input)?;
                symlink(&target, path)?;
                let checksum = stream::checksum(target.as_bytes());
                share.entries.insert(name.into(), Version::Symlink { checksum });
            }
            Kind::File => {
                if let Some(file) = create_file(&path, record, input)? {
                    self.newest_ctime_ns = file.received.map_or(0, |(_, ctime_ns)| ctime_ns);
                    share.entries.insert(name.into(), Version::File(file));
                }
            }
            Kind::Replaced => {
                create_file(&path, record, input)?;
                mounts.bind(&path)?;
                share.mount_points.insert(name.into());
                self.read_only.push(path);
            }
            _ => {
                share.excluded.insert(name.into());
            }
        }
        Ok(())
    }

    fn add_share(&mut self, record: &Record, mounts: &impl Mounts) -> io::Result<()> {
        let root = PathBuf::from(OsStr::from_bytes(record.path));
        fs::create_dir_all(&root)?;
        mounts.mount_empty(&root)?;
        for outer in &mut self.shares {
            outer.mount_points.extend(root.strip_prefix(&outer.root).map(OsString::from));
        }
        if record.kind == Kind::ReadOnlyShare {
            self.read_only.push(root.clone());
        }
        self.directories.push((root.clone(), record.mode, record.mtime_ns));
        self.shares.push(Share {
            index: record.size,
            root,
            entries: HashMap::new(),
            sent: HashSet::new(),
            excluded: HashSet::new(),
            mount_points: HashSet::new(),
        });
        Ok(())
    }

    fn finish(mut self, limit_bytes: u64, mounts: &impl Mounts) -> io::Result<Shares> {
        for (path, mode, mtime_ns) in self.directories.iter().rev() {
            let directory = File::open(path)?;
            directory.set_modified(system_time(*mtime_ns))?;
            directory.set_permissions(Permissions::from_mode((*mode).into()))?;
        }
        for path in &self.read_only {
            mounts.make_read_only(path)?;
        }
        self.shares.retain(|share| !self.read_only.contains(&share.root));
        let settled_ns = self.newest_ctime_ns - SETTLED_NS;
        for version in self.shares.iter_mut().flat_map(|share| share.entries.values_mut()) {
            if let Version::File(file) = version {
                file.received = file.received.filter(|(_, ctime_ns)| *ctime_ns < settled_ns);
            }
        }
        Ok(Shares { writable: self.shares, limit_bytes })
    }
}

fn read_target(record: &Record, input: &mut impl Read) -> io::Result<OsString> {
    let mut target = vec![0; stream::chunk_size(record.size, stream::PATH_BYTES_MAX)];
    input.read_exact(&mut target)?;
    Ok(OsString::from_vec(target))
}

/// Creates a symlink to a share. It replaces a file or an empty directory of the image.
fn create_alias(path: &Path, target: &OsStr) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));
    symlink(target, path)
}

/// Creates a file from the stream. Returns `None` if the host could not read all of it.
fn create_file(
    path: &Path,
    record: &Record,
    input: &mut impl BufRead,
) -> io::Result<Option<FileVersion>> {
    let &Record { mode, mtime_ns, size, .. } = record;
    let mut file = File::options().write(true).create_new(true).mode(mode.into()).open(path)?;
    let mut checksum = DefaultHasher::new();
    let mut remaining = size;
    while remaining > 0 {
        let available = input.fill_buf()?;
        let count = stream::chunk_size(remaining, available.len());
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        checksum.write(&available[..count]);
        file.write_all(&available[..count])?;
        input.consume(count);
        remaining -= count as u64;
    }
    if stream::read_array(input)? != [COMPLETE] {
        return fs::remove_file(path).map(|()| None);
    }
    // The access time stays zero until the file is read or mapped.
    file.set_times(FileTimes::new().set_accessed(UNIX_EPOCH).set_modified(system_time(mtime_ns)))?;
    let mut metadata = file.metadata()?;
    if stream::mode(&metadata) != mode {
        file.set_permissions(Permissions::from_mode(mode.into()))?;
        metadata = file.metadata()?;
    }
    Ok(Some(FileVersion {
        mode,
        size,
        mtime_ns: stream::mtime_ns(&metadata),
        checksum: checksum.finish(),
        received: Some((metadata.ino(), stream::ctime_ns(&metadata))),
    }))
}

fn system_time(nanoseconds: i64) -> SystemTime {
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    if nanoseconds < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}
