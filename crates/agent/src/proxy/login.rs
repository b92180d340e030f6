//! Restores the proxy's variables in login shells, for which `su` and `sudo` clear the environment.
//!
//! The values stay in memory, so that no disk, template or snapshot keeps an outdated port.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};

use crate::boot::RUNTIME;

/// Relative to the root. It sorts first, so that the image's own scripts can override it.
pub(crate) const PROFILE: &str = "etc/profile.d/00-maxwell-proxy.sh";
const NAMES: [&str; 3] = ["http_proxy", "https_proxy", "no_proxy"];

pub(crate) fn install(variables: &[(OsString, OsString)]) -> io::Result<()> {
    let values = format!("{RUNTIME}/proxy.sh");
    let mut file = open(&values)?;
    for (name, value) in variables {
        if NAMES.iter().any(|known| name.eq_ignore_ascii_case(known)) {
            let (name, value) = (name.display(), value.to_string_lossy().replace('\'', r"'\''"));
            writeln!(file, "[ -n \"${{{name}+set}}\" ] || export {name}='{value}'")?;
        }
    }
    // A minimal image may have no profile, or one that reads no further scripts.
    let mut script = String::from("/etc/profile");
    if mentions(&script, "/etc/profile.d") {
        DirBuilder::new().recursive(true).mode(0o755).create("/etc/profile.d")?;
        script = format!("/{PROFILE}");
    }
    if !mentions(&script, &values) {
        open(&script)?.write_all(format!("\n[ ! -r {values} ] || . {values}\n").as_bytes())?;
    }
    Ok(())
}

fn mentions(path: &str, text: &str) -> bool {
    fs::read(path).is_ok_and(|content| String::from_utf8_lossy(&content).contains(text))
}

fn open(path: &str) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o644).open(path)
}
