//! Selects the feature set with which the engine's AppArmor profiles are compiled.
//!
//! Debian pins the features of its own kernel, which does not mediate Unix sockets, so the parser downgrades every `unix`
//! rule. A node may run on another kernel, and Ubuntu's kernels from 6.17 on then deny all Unix sockets to containers. ABI 3.0
//! has the feature, and the parser still omits whatever the running kernel lacks.

use std::{fs, io, path::Path};
use stead_init::network::files;

const CONFIG: &str = "/etc/apparmor/parser.conf";
const DEBIAN_PIN: &str = "policy-features=/usr/share/apparmor-features/features";
const ABI: &str = "/etc/apparmor.d/abi/3.0";

/// Replaces Debian's pin. Any other setting is the image author's, and stays.
pub(super) fn pin_features() -> io::Result<()> {
    match fs::read_to_string(CONFIG).ok().and_then(|config| repinned(&config)) {
        Some(config) if Path::new(ABI).exists() => files::write(Path::new(CONFIG), &config),
        _ => Ok(()),
    }
}

fn repinned(config: &str) -> Option<String> {
    let pin = format!("policy-features={ABI}");
    let mut lines: Vec<&str> = config.lines().collect();
    *lines.iter_mut().find(|line| line.trim() == DEBIAN_PIN)? = &pin;
    Some(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_debians_pin_is_replaced() {
        let expected = "quiet\npolicy-features=/etc/apparmor.d/abi/3.0\n";
        assert_eq!(repinned(&format!("quiet\n{DEBIAN_PIN}\n")).unwrap(), expected);
        assert_eq!(repinned(&format!("#{DEBIAN_PIN}\npolicy-features=/mine\n")), None);
    }
}
