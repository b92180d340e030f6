//! Mounts the *shares*, the host's directories. `maxwell.runtimes.vm.files.stream` has the records.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::layers::Layers;
use super::mounts::Mounts;
use super::stream::{Kind, Record};
use super::{Share, Shares, Version};
use crate::boot::context;
use crate::disk::Disk;

pub(super) fn receive(
    input: &mut impl Read,
    mounts: &impl Mounts,
    disk: Option<Disk>,
) -> io::Result<Shares> {
    let mut receiver = Receiver::default();
    let mut path = Vec::new();
    loop {
        let record = Record::read(input, &mut path)?;
        if record.kind == Kind::End {
            let Receiver { mut shares, read_only } = receiver;
            read_only.iter().try_for_each(|path| mounts.make_read_only(path))?;
            shares.retain(|share| !read_only.contains(&share.root));
            return Ok(Shares { writable: shares, limit_bytes: record.size, disk });
        }
        let result = receiver.apply(&record, input, mounts);
        result.map_err(|error| context(&String::from_utf8_lossy(record.path), error))?;
    }
}

#[derive(Default)]
struct Receiver {
    shares: Vec<Share>,
    read_only: Vec<PathBuf>,
}

impl Receiver {
    fn apply(
        &mut self,
        record: &Record,
        input: &mut impl Read,
        mounts: &impl Mounts,
    ) -> io::Result<()> {
        let name = OsStr::from_bytes(record.path);
        if matches!(record.kind, Kind::Share | Kind::ReadOnlyShare) {
            return self.add_share(record, mounts);
        }
        let mut payload = Vec::new();
        input.take(record.size).read_to_end(&mut payload)?;
        let share = self.shares.last_mut().ok_or(io::ErrorKind::InvalidData)?;
        match record.kind {
            Kind::Alias => mounts.create_alias(Path::new(name), OsStr::from_bytes(&payload))?,
            Kind::Replaced => {
                let path = share.root.join(name);
                mounts.mount_file(&path, &payload)?;
                share.mount_points.insert(name.into());
                self.read_only.push(path);
            }
            Kind::Sent => _ = share.sent.insert(name.into(), Version::Unknown),
            Kind::Ignored => _ = share.ignored.insert(name.into()),
            _ => _ = share.excluded.insert(name.into()),
        }
        Ok(())
    }

    fn add_share(&mut self, record: &Record, mounts: &impl Mounts) -> io::Result<()> {
        let root = PathBuf::from(OsStr::from_bytes(record.path));
        let layers = Layers::new(record.size);
        mounts.mount_share(&layers, &root)?;
        for outer in &mut self.shares {
            outer.mount_points.extend(root.strip_prefix(&outer.root).map(OsString::from));
        }
        if record.kind == Kind::ReadOnlyShare {
            self.read_only.push(root.clone());
        }
        self.shares.push(Share {
            index: record.size,
            root,
            layers,
            sent: HashMap::new(),
            excluded: HashSet::new(),
            ignored: HashSet::new(),
            mount_points: HashSet::new(),
        });
        Ok(())
    }
}
