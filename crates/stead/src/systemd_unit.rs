//! Generates the systemd unit that starts clusters at boot and stops them cleanly at shutdown.

use crate::{Context, cli::App};
use std::path::Path;

/// How long clusters may take to stop. This includes the time that the engines need to stop their instances.
const STOP_SECONDS: u32 = 600;

/// Returns the unit for this executable, state directory and user.
pub fn text(app: &App) -> String {
    let Context { exe, is_root, .. } = &app.context;
    render(&format!("{} --state-dir {}", quoted(exe), quoted(&app.host.state_dir)), *is_root)
}

/// Returns the system unit or the user unit. `command` must already be quoted.
fn render(command: &str, is_system: bool) -> String {
    // User units cannot depend on system units.
    let (order, target) = match is_system {
        true => ("Wants=network-online.target\nAfter=network-online.target\n", "multi-user.target"),
        false => ("", "default.target"),
    };
    format!(
        "[Unit]\nDescription=Clusters of stead\nDocumentation=man:stead-up(1)\n{order}\n\
         [Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart={command} up --all\n\
         ExecStop={command} down --all --keep-disks\nTimeoutStartSec=infinity\nTimeoutStopSec={STOP_SECONDS}\n\
         # The clusters' processes outlive `up`.\nKillMode=process\n\n\
         [Install]\nWantedBy={target}\n"
    )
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
    }
}
