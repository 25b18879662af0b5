//! Generates the systemd unit that starts clusters at boot and stops them cleanly at shutdown.

use crate::{Context, cli::App};
use std::path::Path;
use stead_machine::supervise::CLUSTER_STOP_TIMEOUT;

/// A user unit cannot wait for network-online.target, and pasta needs a default route to provide egress.
const WAIT_FOR_ROUTE: &str =
    "ExecStartPre=-timeout 30 sh -c 'until ip route show default | grep -q .; do sleep 1; done'\n";

/// Returns the unit for this executable, state directory and user.
pub fn text(app: &App) -> String {
    let Context { exe, is_root, .. } = &app.context;
    render(&format!("{} --state-dir {}", program(exe), quoted(&app.host.state_dir)), *is_root)
}

/// Returns the system unit or the user unit. `command` must already be quoted.
fn render(command: &str, is_system: bool) -> String {
    let (order, wait, target) = match is_system {
        true => ("Wants=network-online.target\nAfter=network-online.target\n", "", "multi-user.target"),
        false => ("", WAIT_FOR_ROUTE, "default.target"),
    };
    let stop_seconds = CLUSTER_STOP_TIMEOUT.as_secs();
    format!(
        "[Unit]\nDescription=Stead clusters\nDocumentation=man:stead-up(1)\n{order}\n\
         [Service]\nType=oneshot\nRemainAfterExit=yes\n{wait}ExecStart={command} up --all\n\
         ExecStop={command} down --all --keep-disks\nTimeoutStartSec=infinity\nTimeoutStopSec={stop_seconds}\n\
         # Without cgroup v2 or D-Bus, clusters run in this unit, and must survive if another cluster fails to start.\n\
         KillMode=process\n\n\
         [Install]\nWantedBy={target}\n"
    )
}

/// Returns the start of a command line that runs `exe`. systemd refuses quotes, backslashes and control characters in the
/// path of a program, and does not unescape `$` there, so a shell runs such a program.
fn program(exe: &Path) -> String {
    let is_special = |byte: &u8| byte.is_ascii_control() || b"\"'\\$".contains(byte);
    match exe.as_os_str().as_encoded_bytes().iter().any(is_special) {
        true => format!(r#"/bin/sh -c 'exec "$$0" "$$@"' {}"#, quoted(exe)),
        false => quoted(exe),
    }
}

/// Quotes a path for systemd (systemd.service(5)).
fn quoted(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    let is_plain = |c: char| !c.is_whitespace() && !c.is_control() && !"\"'\\%$".contains(c);
    if let Some(plain) = path.to_str().filter(|text| text.chars().all(is_plain)) {
        return plain.to_owned();
    }
    let escaped = |byte: &u8| match *byte {
        b'\\' | b'"' => format!("\\{}", char::from(*byte)),
        b'%' | b'$' => char::from(*byte).to_string().repeat(2),
        b' '..=b'~' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("\"{}\"", bytes.iter().map(escaped).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packaged_units_match_the_generated_ones() {
        assert_eq!(
            render("/usr/bin/stead", true),
            include_str!("../../../packaging/systemd/system/stead.service")
        );
        assert_eq!(
            render("/usr/bin/stead", false),
            include_str!("../../../packaging/systemd/user/stead.service")
        );
    }

    #[test]
    fn special_characters_are_quoted() {
        assert_eq!(quoted(Path::new("/usr/bin/stead")), "/usr/bin/stead");
        assert_eq!(quoted(Path::new("/a\nb\x1b")), r#""/a\x0ab\x1b""#);
        assert_eq!(quoted(Path::new("/a b/50%$\"")), r#""/a b/50%%$$\"""#);
        assert_eq!(program(Path::new("/a b/stead")), r#""/a b/stead""#);
        assert_eq!(program(Path::new("/a$b")), r#"/bin/sh -c 'exec "$$0" "$$@"' "/a$$b""#);
    }
}
