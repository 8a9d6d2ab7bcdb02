//! Looks up the users of this machine and their groups, in a static build too.
//!
//! glibc finds users, groups and hosts with the services that `/etc/nsswitch.conf` names. These are shared libraries. A
//! static glibc loads them as well, and crashes if they belong to another version of glibc, as on another distribution.
//! So a static agent uses only what is built into it ([`use_built_in_services`]): files, and DNS for hosts. Users of a
//! directory such as LDAP are in no file. For them, a static agent asks the machine's own `getent` and `id`.

use std::{
    ffi::{CString, c_char, c_int},
    io::{self, Read as _},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use nix::unistd::{Gid, Uid, User, getgrouplist};

/// Whether this program is statically linked, in which case the kernel has loaded no ELF interpreter for it.
fn is_static() -> bool {
    // SAFETY: `getauxval` only reads this process's auxiliary vector.
    #[expect(unsafe_code, reason = "a C function that no crate has")]
    let interpreter = unsafe { nix::libc::getauxval(nix::libc::AT_BASE) };
    interpreter == 0
}

/// How long `getent` and `id` may take. They may query a remote directory service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Prevents a static glibc from loading shared libraries to look up users or hosts. Call this before the first such
/// lookup. Does nothing in a dynamic build.
pub fn use_built_in_services() {
    #[cfg(target_env = "gnu")]
    if is_static() {
        #[expect(unsafe_code, reason = "a C function that no crate has")]
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }

        let services =
            [(c"passwd", c"files"), (c"group", c"files"), (c"initgroups", c"files"), (c"hosts", c"files dns")];
        for (database, services) in services {
            // SAFETY: both arguments are static, NUL-terminated strings.
            #[expect(unsafe_code, reason = "see above")]
            let refused = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) } != 0;
            assert!(!refused, "glibc has these services built in");
        }
    }
}

/// The user with this name. Blocking.
pub fn by_name(name: &str) -> io::Result<Option<User>> {
    match User::from_name(name)? {
        None if is_static() => Ok(getent(name)?.filter(|user| user.name == name)),
        user => Ok(user),
    }
}

/// The user with this id. Blocking.
pub fn by_id(id: Uid) -> io::Result<Option<User>> {
    match User::from_uid(id)? {
        None if is_static() => Ok(getent(&id.to_string())?.filter(|user| user.uid == id)),
        user => Ok(user),
    }
}

/// The ids of the user's groups. Blocking.
pub fn groups(user: &User) -> io::Result<Vec<u32>> {
    if is_static()
        && let Some(groups) = stdout_of("id", &["-G", &user.name])?
    {
        let groups = groups.split_whitespace().map(str::parse).collect::<Result<_, _>>();
        return groups.map_err(io::Error::other);
    }

    let name = CString::new(user.name.as_str())?;
    Ok(getgrouplist(&name, user.gid)?.into_iter().map(Gid::as_raw).collect())
}

/// Looks up a user by name or by id with the machine's `getent`.
fn getent(user: &str) -> io::Result<Option<User>> {
    // `getent` would parse the name as an option.
    if user.starts_with('-') {
        return Ok(None);
    }
    Ok(stdout_of("getent", &["passwd", user])?.as_deref().and_then(parse))
}

/// Parses a line in the format of `/etc/passwd`.
fn parse(line: &str) -> Option<User> {
    let fields: Vec<_> = line.trim_end().split(':').collect();
    let [name, password, uid, gid, gecos, dir, shell] = fields[..] else { return None };
    Some(User {
        name: name.to_owned(),
        passwd: CString::new(password).ok()?,
        uid: Uid::from_raw(uid.parse().ok()?),
        gid: Gid::from_raw(gid.parse().ok()?),
        gecos: CString::new(gecos).ok()?,
        dir: dir.into(),
        shell: shell.into(),
    })
}

/// Runs a program and returns its stdout; `None` if it fails or does not exist.
fn stdout_of(program: &str, arguments: &[&str]) -> io::Result<Option<String>> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = match command.spawn() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        child => child?,
    };

    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{program} does not answer")));
        }
        thread::sleep(Duration::from_millis(5));
    };

    let mut text = String::new();
    if let Some(mut stdout) = child.stdout.take() {
        stdout.read_to_string(&mut text)?;
    }
    Ok(status.success().then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn getent_finds_the_same_users_as_glibc() {
        let nobody = User::from_name("nobody").unwrap().unwrap();
        assert_eq!(getent("nobody").unwrap().as_ref(), Some(&nobody));
        assert_eq!(getent(&nobody.uid.to_string()).unwrap(), Some(nobody));
        assert_eq!(getent("no-user-of-that-name").unwrap(), None);
        assert_eq!(getent("-V").unwrap(), None);
    }

    #[test]
    fn a_missing_or_failing_program_has_no_output() {
        assert_eq!(stdout_of("id", &["-u"]).unwrap().unwrap().trim(), Uid::current().to_string());
        assert_eq!(stdout_of("false", &[]).unwrap(), None);
        assert_eq!(stdout_of("no-program-of-that-name", &[]).unwrap(), None);
    }
}
