//! The `build` role: the steps of a template build, and the capture of their results.
//!
//! It runs as root in a sandbox, for `node/e2b/build_plan.py`.

mod copy;
mod layer;

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use crate::accounts::{self, Account, Table};
use crate::archive::{at, raw_stdout};

/// Runs `build ACTION [ARGUMENT...]`.
pub(crate) fn run(args: &[OsString]) -> io::Result<()> {
    let words: Option<Vec<&str>> = args.iter().map(|word| word.to_str()).collect();
    match words.unwrap_or_default()[..] {
        ["snapshot"] => layer::write_all(raw_stdout()?),
        ["layer"] => layer::write_next(raw_stdout()?),
        ["user", name] => account(name).map(drop).or_else(|_| accounts::create_user(name)),
        ["workdir", path, owner] => create_directories(Path::new(path), &account(owner)?),
        ["copy", archive, source, destination, user, owner, mode] => {
            let home = account(user)?.home;
            let destination = match destination.strip_prefix('~') {
                Some(rest) => format!("{home}{rest}"),
                None => destination.into(),
            };
            let mode = u32::from_str_radix(mode, 8).ok();
            copy::copy(Path::new(archive), source, &destination, &account(owner)?, mode)?;
            fs::remove_file(archive)
        }
        _ => Err(io::Error::other("usage: build ACTION [ARGUMENT...]")),
    }
}

fn account(name: &str) -> io::Result<Account> {
    Account::find(name, &Table::users(), &Table::groups())
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, format!("unknown user {name:?}")))
}

/// Creates a directory and its parents. Those that exist keep their owners.
fn create_directories(path: &Path, owner: &Account) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|parent| !parent.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        if !directory.is_dir() {
            fs::create_dir(directory).map_err(at(directory))?;
            chown(directory, Some(owner.user.uid), Some(owner.user.gid))?;
            fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}
