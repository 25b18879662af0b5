//! Determines whether a host has a newer kernel installed than the one it is running.
//!
//! The caller runs [`QUERY`] on the host, and this module parses the output.

use serde::Serialize;
use std::cmp::Ordering;

/// Prints the running kernel's release, then the paths of all installed kernels. Debian, Ubuntu and SUSE install
/// kernels in /boot. Fedora and Arch install them next to their modules.
pub const QUERY: [&str; 3] =
    ["sh", "-c", "uname -r; ls -d /boot/vmlinuz-* /lib/modules/*/vmlinuz 2>/dev/null; true"];

/// The running and the newest installed kernel of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostKernels {
    pub running: String,
    /// The newest installed release, preferring the running kernel's flavour. `None` if the host has no kernel of its
    /// own, for example because it is a container.
    pub newest: Option<String>,
}

impl HostKernels {
    /// Parses the output of [`QUERY`].
    pub fn parse(output: &str) -> Option<Self> {
        let mut lines = output.lines().map(str::trim).filter(|l| !l.is_empty());
        let running = lines.next()?.to_owned();
        let installed = lines.filter_map(|path| match path.strip_prefix("/boot/vmlinuz-") {
            Some(release) => Some(release),
            None => path.strip_prefix("/lib/modules/")?.strip_suffix("/vmlinuz"),
        });
        // Fedora's rescue kernel is named after the machine ID, not a release.
        let installed = installed.filter(|r| !r.contains("rescue") && !r.ends_with(".old"));
        // Prefer the running flavour. Otherwise a host that runs `amd64` and also has `rt-amd64` installed would always
        // look outdated.
        let is_alike = |release: &str| flavour(release) == flavour(&running);
        let newest =
            installed.max_by(|a, b| is_alike(a).cmp(&is_alike(b)).then_with(|| compare_versions(a, b)));
        Some(Self { running, newest: newest.map(str::to_owned) })
    }

    /// Returns whether a reboot would boot a newer kernel.
    pub fn is_outdated(&self) -> bool {
        self.newest
            .as_ref()
            .is_some_and(|newest| compare_versions(newest, &self.running) == Ordering::Greater)
    }
}

/// Returns the trailing words of a release: `rt-amd64` for `6.12.57+deb13-rt-amd64`, or `generic` for
/// `6.8.0-45-generic`.
fn flavour(release: &str) -> Vec<&str> {
    release.rsplit('-').take_while(|word| word.starts_with(|c: char| c.is_ascii_alphabetic())).collect()
}

/// Compares versions like `sort -V`: digits numerically and everything else as text.
pub(crate) fn compare_versions(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a, b);
    while !a.is_empty() && !b.is_empty() {
        let (left, right) = (part(&mut a), part(&mut b));
        let is_number = |part: &str| part.starts_with(|c: char| c.is_ascii_digit());
        let by_part = match is_number(left) && is_number(right) {
            true => {
                let (left, right) = (left.trim_start_matches('0'), right.trim_start_matches('0'));
                left.len().cmp(&right.len()).then(left.cmp(right))
            }
            false => left.cmp(right),
        };
        if by_part != Ordering::Equal {
            return by_part;
        }
    }
    a.len().cmp(&b.len())
}

/// Splits off the leading run of digits or of non-digits.
fn part<'a>(text: &mut &'a str) -> &'a str {
    let digits = text.starts_with(|c: char| c.is_ascii_digit());
    let end = text.find(|c: char| c.is_ascii_digit() != digits).unwrap_or(text.len());
    let (part, rest) = text.split_at(end);
    *text = rest;
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_newer_kernel_needs_a_reboot() {
        let outdated = |output: &str| HostKernels::parse(output).map(|k| (k.is_outdated(), k.newest));
        assert_eq!(
            outdated("6.1.0-9-amd64\n/boot/vmlinuz-6.1.0-9-amd64\n/boot/vmlinuz-6.1.0-13-amd64\n"),
            Some((true, Some("6.1.0-13-amd64".into())))
        );
        assert_eq!(
            outdated(
                "6.12.4-200.fc41.x86_64\n/boot/vmlinuz-0-rescue-7f\n/lib/modules/6.12.4-200.fc41.x86_64/vmlinuz\n"
            ),
            Some((false, Some("6.12.4-200.fc41.x86_64".into())))
        );
        let flavours = "/boot/vmlinuz-6.12.57+deb13-amd64\n/boot/vmlinuz-6.12.57+deb13-rt-amd64\n";
        for (running, is) in
            [("6.12.57+deb13-amd64", false), ("6.1.0-9-amd64", true), ("6.1.0-9-cloud-amd64", true)]
        {
            assert_eq!(outdated(&format!("{running}\n{flavours}")).unwrap().0, is, "{running}");
        }
        assert_eq!(outdated("6.1.0-9-amd64\n"), Some((false, None)));
        assert_eq!(outdated(""), None);
    }

    proptest! {
        #[test]
        fn version_order_is_antisymmetric(a in "[0-9a-b.+-]{0,12}", b in "[0-9a-b.+-]{0,12}", text in "\\PC{0,40}") {
            prop_assert_eq!(compare_versions(&a, &b), compare_versions(&b, &a).reverse());
            let _ = HostKernels::parse(&text);
        }
    }
}
