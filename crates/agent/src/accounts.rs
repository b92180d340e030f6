//! The sandbox's users and groups. A static program cannot use the image's name services.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use crate::archive::at;
use crate::user::User;

const FIRST_ID: u32 = 1000;
const NAME_BYTES_MAX: usize = 32;
/// Sorts first, so that the image's own scripts can still extend `PATH`.
const PROFILE: &str = "/etc/profile.d/00-maxwell-path.sh";
const KEEP_PATH: &str = r#"# Restores the PATH that this shell was given, which /etc/profile replaces.
if [ -n "${BASH_VERSION-}" ] && [ -r /proc/$$/environ ]; then
    while IFS= read -r -d '' maxwell_entry; do
        case $maxwell_entry in PATH=*) export "$maxwell_entry" ;; esac
    done </proc/$$/environ
    unset maxwell_entry
fi
# pip puts a user's scripts here, possibly later in this shell.
case :$PATH: in
    *":${HOME-}/.local/bin:"*) ;;
    *) [ "${HOME:-/root}" = /root ] || PATH=$HOME/.local/bin:$PATH ;;
esac
"#;
/// The proxy is the only way to the network, so sudo must pass on its variables.
const KEEP_VARIABLES: &str = "Defaults env_keep += \"http_proxy https_proxy no_proxy HTTP_PROXY \
    HTTPS_PROXY NO_PROXY PIP_* DEBIAN_FRONTEND\"";

/// A file in the format of `/etc/passwd` or `/etc/group`.
pub(crate) struct Table(String);

struct Row<'a> {
    name: &'a str,
    id: u32,
    /// The fields after the ID.
    rest: Vec<&'a str>,
}

impl Table {
    pub(crate) fn users() -> Self {
        Self::read("/etc/passwd")
    }

    pub(crate) fn groups() -> Self {
        Self::read("/etc/group")
    }

    /// Returns the name of an ID, or else its number.
    pub(crate) fn name_of(&self, id: u32) -> String {
        self.rows().find(|row| row.id == id).map_or_else(|| id.to_string(), |row| row.name.into())
    }

    fn read(path: &str) -> Self {
        Self(String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned())
    }

    fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.0.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let mut fields = line.split(':');
            let (name, id) = (fields.next()?, parse_id(fields.nth(1)?)?);
            Some(Row { name, id, rest: fields.collect() })
        })
    }

    fn named(&self, name: &str) -> Option<Row<'_>> {
        self.rows().find(|row| row.name == name)
    }

    fn free_id(&self, first: u32) -> u32 {
        (first..u32::MAX).find(|&id| self.rows().all(|row| row.id != id)).unwrap_or(first)
    }
}

/// A user that a command runs as.
pub(crate) struct Account {
    pub(crate) name: String,
    pub(crate) home: String,
    pub(crate) user: User,
}

impl Account {
    /// Resolves `NAME|UID[:GROUP|GID]`. As in Docker, numbers and `root` need no entry.
    pub(crate) fn find(text: &str, users: &Table, groups: &Table) -> Option<Self> {
        let (name, group) = text.split_once(':').map_or((text, None), |(x, y)| (x, Some(y)));
        let number = |name| if name == "root" { Some(0) } else { parse_id(name) };
        let row = users.named(name).or_else(|| users.rows().find(|x| Some(x.id) == parse_id(name)));
        let field = |index| row.as_ref().and_then(|row| row.rest.get(index).copied());
        let mut user = User::default();
        user.uid = row.as_ref().map(|row| row.id).or_else(|| number(name))?;
        user.gid = match group {
            Some(group) => groups.named(group).map(|row| row.id).or_else(|| number(group))?,
            None => field(0).map_or(Some(0), parse_id)?,
        };
        let name = row.as_ref().map_or(name, |row| row.name);
        let has_member = |row: &Row| row.rest.iter().flat_map(|x| x.split(',')).any(|x| x == name);
        user.groups = groups.rows().filter(has_member).map(|row| row.id).collect();
        user.groups.push(user.gid);
        user.groups.sort_unstable();
        user.groups.dedup();
        let fallback = if user.uid == 0 { "/root" } else { "/" };
        let home = field(2).filter(|home| !home.is_empty()).unwrap_or(fallback);
        Some(Self { name: name.into(), home: home.into(), user })
    }
}

/// The largest value means "unchanged" to the kernel.
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|&id| id != u32::MAX && !text.starts_with('+'))
}

/// The `add-user` role: creates a user unless it exists, and lets it use sudo without a password.
/// It also makes login shells keep their `PATH`, and add the user's own scripts to it.
pub(crate) fn add_user(name: &str) -> io::Result<()> {
    create_user(name)?;
    // `/etc/sudoers` belongs to sudo's package, whose installation would stop at a foreign one.
    let rule = Path::new("/etc/sudoers.d").join(format!("maxwell-{name}"));
    fs::create_dir_all("/etc/sudoers.d")?;
    let text = format!("{KEEP_VARIABLES}\n\"{name}\" ALL=(ALL:ALL) NOPASSWD: ALL\n");
    fs::write(&rule, text).map_err(at(&rule))?;
    fs::set_permissions(&rule, Permissions::from_mode(0o440))?;
    fs::create_dir_all("/etc/profile.d")?;
    fs::write(PROFILE, KEEP_PATH).map_err(at(Path::new(PROFILE)))
}

/// Creates a user and its home unless it exists.
///
/// The entry in `/etc/passwd` comes last, so that another run completes an interrupted one.
pub(crate) fn create_user(name: &str) -> io::Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if !starts_well || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("invalid user name {name:?}")));
    }
    let lock = File::open("/etc")?;
    lock.lock()?;
    let (users, groups) = (Table::users(), Table::groups());
    if users.named(name).is_none() {
        let uid = users.free_id(FIRST_ID);
        let gid = groups.named(name).map_or_else(|| groups.free_id(uid), |row| row.id);
        let home = format!("/home/{name}");
        create_home(Path::new(&home), uid, gid).map_err(at(Path::new(&home)))?;
        add_line("/etc/group", "root:x:0:", true)?;
        add_line("/etc/group", &format!("{name}:x:{gid}:"), true)?;
        add_line("/etc/gshadow", &format!("{name}:!::"), false)?;
        add_line("/etc/shadow", &format!("{name}:*:::::::"), false)?;
        let shell = if Path::new("/bin/bash").exists() { "/bin/bash" } else { "/bin/sh" };
        add_line("/etc/passwd", &format!("root:x:0:0:root:/root:{shell}"), true)?;
        add_line("/etc/passwd", &format!("{name}:x:{uid}:{gid}::{home}:{shell}"), true)?;
    }
    Ok(())
}

fn create_home(home: &Path, uid: u32, gid: u32) -> io::Result<()> {
    for directory in [Path::new("/home"), home].into_iter().filter(|path| !path.exists()) {
        fs::create_dir(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    chown(home, Some(uid), Some(gid))
}

/// Appends a line unless the file has one for the same name.
fn add_line(path: &str, line: &str, may_create: bool) -> io::Result<()> {
    let (Table(text), name) = (Table::read(path), line.split(':').next());
    let is_present = text.lines().any(|old| old.split(':').next() == name);
    if is_present || !(may_create || Path::new(path).exists()) {
        return Ok(());
    }
    let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let file = File::options().append(true).create(true).mode(0o644).open(path);
    file.and_then(|mut file| file.write_all(format!("{separator}{line}\n").as_bytes()))
        .map_err(at(Path::new(path)))
}

#[cfg(test)]
mod tests {
    use super::{Account, Table};

    const USERS: &str = "#old:x:5:5::/:\nbroken\nann:x:1000:100::/home/ann:/bin/sh\nshort:x:7";
    const GROUPS: &str = "users:x:100:\naudio:x:29:bob,ann\nvideo:x:44:anne";

    fn find(text: &str, users: &str) -> Option<(u32, u32, Vec<u32>, String)> {
        let found = Account::find(text, &Table(users.into()), &Table(GROUPS.into()))?;
        Some((found.user.uid, found.user.gid, found.user.groups, found.home))
    }

    #[test]
    fn names_and_numbers_are_resolved() {
        for text in ["ann", "1000", "ann:users", "1000:100"] {
            assert_eq!(find(text, USERS), Some((1000, 100, vec![29, 100], "/home/ann".into())));
        }
        assert_eq!(find("5:video", USERS), Some((5, 44, vec![44], "/".into())));
        assert_eq!(find("root", ""), Some((0, 0, vec![0], "/root".into())));
        for text in ["", "bob", "broken", "#old", "ann:", "ann:none", "-1", "4294967295"] {
            assert_eq!(find(text, USERS), None, "{text}");
        }
    }

    #[test]
    fn damaged_table_never_turns_a_user_into_root() {
        for index in 0..USERS.len() {
            for replacement in [":", "\n", "x", "é"] {
                let users = [&USERS[..index], replacement, &USERS[index + 1..]].concat();
                let uid = find("ann", &users).map(|found| found.0);
                assert!(uid != Some(0) || users.contains("ann:x:0"), "{users}");
            }
        }
    }
}
