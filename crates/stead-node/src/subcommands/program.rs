//! Runs a machine's main program with a given user, working directory and stdio, like a container runtime.
//!
//! `stead-node as USER DIR -- PROGRAM…` executes the program. `stead-node main …` runs it on the serial console and
//! powers the machine off when it exits. Both are started through `/proc/1/exe`, so the image needs no Stead files.

use super::{container, privileges::restrict};
use rustix::{
    fs::{fchown, fstat, makedev},
    process::{Pid, Resource, Rlimit, Signal, getrlimit, ioctl_tiocsctty, kill_process, setrlimit, setsid},
    stdio::{dup2_stderr, dup2_stdin, dup2_stdout, stderr, stdin, stdout},
    thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};
use std::{
    fs,
    fs::File,
    io,
    io::Write,
    os::{fd::AsFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};
use stead_spec::{
    node::Container,
    privileges::Privileges,
    program::{Program, RESOURCES},
};

/// The serial console of a VM.
const CONSOLE: &str = if cfg!(target_arch = "aarch64") { "/dev/ttyAMA0" } else { "/dev/ttyS0" };
/// The stdout of init.
const LOG: &str = "/proc/1/fd/1";
/// Root's home directory, which is the default `HOME` on a node.
const ROOT_HOME: &str = "/root";

/// The credentials to run with.
#[derive(Debug, Clone, PartialEq, Eq)]
struct User {
    uid: u32,
    gid: u32,
    /// Supplementary groups.
    groups: Vec<u32>,
    home: PathBuf,
}

/// A user or group cannot be resolved in the image.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UserError {
    #[error("user {0} not found in the image")]
    UnknownUser(String),
    #[error("group {0} not found in the image")]
    UnknownGroup(String),
    #[error("user {0} has no valid UID in /etc/passwd")]
    InvalidUid(String),
    #[error("/etc/group contains an invalid GID")]
    InvalidGid,
}

impl User {
    /// Resolves `NAME` or `UID`, optionally followed by `:GROUP`. An empty string means root. As in container runtimes,
    /// a user who is not listed in /etc/passwd gets group 0, and an explicit group disables supplementary groups.
    fn find(wanted: &str, passwd: &str, group: &str) -> Result<Self, UserError> {
        let (name, own_group) = match wanted.split_once(':') {
            Some((name, group)) => (name, Some(group).filter(|group| !group.is_empty())),
            None => (wanted, None),
        };
        let name = if name.is_empty() { "0" } else { name };
        let fields = |line: &'_ str| line.split(':').map(str::to_owned).collect::<Vec<_>>();
        let number = |text: Option<&String>| text.and_then(|text| text.parse::<u32>().ok());
        let listed = passwd.lines().map(fields).find(|user| {
            user.first().is_some_and(|listed| listed == name)
                || (number(user.get(2)).is_some() && number(user.get(2)) == name.parse().ok())
        });
        let uid = match &listed {
            Some(user) => number(user.get(2)).ok_or_else(|| UserError::InvalidUid(name.into()))?,
            None => name.parse().map_err(|_| UserError::UnknownUser(name.into()))?,
        };
        let mut gid = listed.as_ref().and_then(|user| number(user.get(3))).unwrap_or(0);
        let mut groups = Vec::new();
        if let Some(wanted) = own_group {
            let listed =
                group.lines().map(fields).find(|group| group.first().is_some_and(|name| name == wanted));
            gid = match (listed, wanted.parse()) {
                (Some(group), _) => number(group.get(2)).ok_or(UserError::InvalidGid)?,
                (None, Ok(gid)) => gid,
                (None, Err(_)) => return Err(UserError::UnknownGroup(wanted.into())),
            };
        } else if let Some(user) = listed.as_ref().and_then(|user| user.first()) {
            let member =
                |group: &Vec<String>| group.get(3).is_some_and(|all| all.split(',').any(|m| m == user));
            groups =
                group.lines().map(fields).filter(member).filter_map(|group| number(group.get(2))).collect();
        }
        let home = listed.as_ref().and_then(|user| user.get(5)).filter(|home| home.starts_with('/'));
        Ok(Self { uid, gid, groups, home: home.map_or_else(|| "/".into(), PathBuf::from) })
    }
}

/// Applies `--group=GROUP` to `user`, or `--limit=RESOURCE:SOFT:HARD` to this process. `groups` is /etc/group.
fn apply_option(option: &str, user: &mut User, groups: &str) -> Result<(), String> {
    if let Some(group) = option.strip_prefix("--group=") {
        user.groups.push(User::find(&format!("0:{group}"), "", groups).map_err(|e| e.to_string())?.gid);
        return Ok(());
    }
    let invalid = || format!("invalid option {option}");
    let parts: Vec<&str> = option.strip_prefix("--limit=").ok_or_else(invalid)?.split(':').collect();
    let [name, soft, hard] = parts[..] else { return Err(invalid()) };
    let resource = resource(name).ok_or_else(invalid)?;
    // A negative number is not a `u64`, and means unlimited.
    let wanted = Rlimit { current: soft.parse().ok(), maximum: hard.parse().ok() };
    if setrlimit(resource, wanted).is_err() {
        // Raising the hard limit needs a capability that a node may lack.
        let maximum = getrlimit(resource).maximum;
        let current = [wanted.current, maximum].into_iter().flatten().min();
        eprintln!("stead: cannot set the limit {name} to {soft}:{hard}; using at most the node's own");
        let _ = setrlimit(resource, Rlimit { current, maximum });
    }
    Ok(())
}

fn resource(name: &str) -> Option<Resource> {
    use Resource::*;
    let resources = [
        As, Core, Cpu, Data, Fsize, Locks, Memlock, Msgqueue, Nice, Nofile, Nproc, Rss, Rtprio, Rttime,
        Sigpending, Stack,
    ];
    RESOURCES.into_iter().zip(resources).find_map(|(own, resource)| (own == name).then_some(resource))
}

/// Executes the program. `rest` has the options, `--` and the command. Returns only on failure: 127 if the program is not
/// found, 126 otherwise.
pub fn exec_as(user: &str, directory: &str, rest: &[&str]) -> ExitCode {
    let fail = |reason: String| {
        eprintln!("stead: {reason}");
        ExitCode::from(126)
    };
    let (options, command) = rest.split_at(rest.iter().position(|word| *word == "--").unwrap_or(0));
    let [_, program, arguments @ ..] = command else { return fail("no program specified".to_owned()) };
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let groups = read("/etc/group");
    let mut user = match User::find(user, &read("/etc/passwd"), &groups) {
        Ok(user) => user,
        Err(e) => return fail(e.to_string()),
    };
    if [Container::START_OPTION, Container::ENTER_OPTION].iter().any(|option| options.contains(option)) {
        // Docker does both.
        stead_os::process_state::raise_open_file_limit();
        user.groups.extend(Some(user.gid).filter(|own| !user.groups.contains(own)));
    }
    let mut privileges = Privileges::UNRESTRICTED;
    let unset = options.iter().filter_map(|option| option.strip_prefix(Program::UNSET_OPTION));
    let is_handled_later = |option: &str| {
        [Container::START_OPTION, Container::ENTER_OPTION].contains(&option)
            || option.starts_with(Program::UNSET_OPTION)
    };
    let mut others =
        options.iter().filter(|option| !privileges.apply_option(option) && !is_handled_later(option));
    if let Err(reason) = others.try_for_each(|option| apply_option(option, &mut user, &groups)) {
        return fail(reason);
    }
    // Container runtimes also create a missing working directory.
    let created = fs::create_dir_all(directory);
    let mut needs_init = false;
    if options.contains(&Container::START_OPTION) {
        needs_init = match container::start(privileges == Privileges::UNRESTRICTED) {
            Ok(needs_init) => needs_init,
            Err(e) => return fail(format!("cannot start the container: {}", stead_os::chain(&e))),
        };
        // The launcher has emptied the directories in memory.
        let _ = fs::create_dir_all(directory);
    } else if options.contains(&Container::ENTER_OPTION)
        && let Err(e) = container::enter()
    {
        return fail(stead_os::chain(&e));
    }
    if let Err(e) = created.and_then(|()| std::env::set_current_dir(directory)) {
        return fail(format!("cannot change directory to {directory}: {e}"));
    }
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    // Let the user reopen the standard streams, for example through `/dev/stdout`. The null device is already
    // world-writable.
    for stream in [stdin().as_fd(), stdout().as_fd(), stderr().as_fd()] {
        let is_null = fstat(stream).is_ok_and(|stat| stat.st_rdev == makedev(1, 3));
        if user.uid != 0 && !is_null {
            let _ = fchown(stream, Some(uid), None);
        }
    }
    if let Err(e) = restrict(privileges) {
        return fail(format!("cannot restrict the program's privileges: {e}"));
    }
    let groups: Vec<Gid> = user.groups.iter().copied().map(Gid::from_raw).collect();
    let switched = set_thread_groups(&groups)
        .and_then(|()| set_thread_res_gid(gid, gid, gid))
        .and_then(|()| set_thread_res_uid(uid, uid, uid));
    if let Err(e) = switched {
        return fail(format!("cannot switch to user {}: {e}", user.uid));
    }
    if needs_init && let Err(e) = container::become_init() {
        return fail(format!("cannot start the init process: {e}"));
    }
    let mut command = Command::new(program);
    command.args(arguments);
    for name in unset {
        command.env_remove(name);
    }
    if user.uid != 0 {
        // Drop the values inherited from the root environment.
        for name in ["USER", "LOGNAME"] {
            if std::env::var_os(name).is_some_and(|value| value == "root") {
                command.env_remove(name);
            }
        }
    }
    if std::env::var_os("HOME").is_none_or(|home| home == ROOT_HOME || home.is_empty()) {
        command.env("HOME", &user.home);
    }
    let error = command.exec();
    eprintln!("stead: cannot run {program}: {error}");
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

/// Runs the program on the console and powers the machine off when it exits.
pub fn run_main(args: &[&str]) -> ExitCode {
    let exit = Command::new("/proc/self/exe").arg("console").args(args).status();
    let code = match &exit {
        Ok(status) => {
            print_console(&format!("the main program exited: {status}"));
            status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
        }
        Err(e) => {
            print_console(&format!("cannot start the main program: {e}"));
            1
        }
    };
    match kill_process(Pid::INIT, Signal::TERM) {
        Ok(()) => ExitCode::from(code),
        Err(_) => ExitCode::FAILURE,
    }
}

fn print_console(what: &str) {
    let (place, end) = if has_console() { (CONSOLE, "\r\n") } else { (LOG, "\n") };
    let console = File::options().append(true).open(place);
    let _ = console.and_then(|mut console| console.write_all(format!("stead-node: {what}{end}").as_bytes()));
}

/// Returns whether a serial console exists. A namespace machine has none.
fn has_console() -> bool {
    Path::new(CONSOLE).exists()
}

/// Makes the serial console the controlling terminal and stdio. If there is no serial console, output goes to init's
/// stdout.
pub fn take_console() -> io::Result<()> {
    setsid()?;
    if !has_console() {
        let log = File::options().append(true).open(LOG)?;
        dup2_stdin(File::open("/dev/null")?)?;
        dup2_stdout(&log)?;
        return Ok(dup2_stderr(&log)?);
    }
    let console = File::options().read(true).write(true).open(Path::new(CONSOLE))?;
    dup2_stdin(&console)?;
    dup2_stdout(&console)?;
    dup2_stderr(&console)?;
    Ok(ioctl_tiocsctty(stdin())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_has_its_own_name() {
        for name in RESOURCES {
            assert_eq!(format!("{:?}", resource(name).unwrap()).to_lowercase(), name);
        }
    }

    #[test]
    fn users_are_resolved_like_container_runtimes() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:web:/var/www:/bin/sh\nbroken\n";
        let group = "root:x:0:\nwww:x:34:\nextra:x:40:web,other\nmore:x:41:other\n";
        let find = |wanted| User::find(wanted, passwd, group);
        let user = |uid, gid, groups: &[u32], home: &str| {
            Ok(User { uid, gid, groups: groups.to_vec(), home: home.into() })
        };
        assert_eq!(find(""), user(0, 0, &[], "/root"));
        assert_eq!(find("web"), user(33, 34, &[40], "/var/www"));
        assert_eq!(find("33"), find("web"));
        assert_eq!(find("web:extra"), user(33, 40, &[], "/var/www"));
        assert_eq!(find("1000"), user(1000, 0, &[], "/"));
        assert_eq!(find("1000:7"), user(1000, 7, &[], "/"));
        assert!(find("nobody").is_err() && find("web:none").is_err() && find("-1").is_err());
    }
}
