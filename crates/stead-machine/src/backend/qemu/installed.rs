//! Queries the installed QEMU for its version and features. Distributions omit some devices or package them separately.
//!
//! A probe starts QEMU four times, which takes much longer than the rest of a machine's setup. It therefore runs only
//! in `stead doctor` and after QEMU has failed to start a machine.

use super::invocation::{Invocation, PROGRAM};
use crate::host::Probed;
use std::{collections::BTreeSet, fmt, time::Duration};
use stead_core::Architecture;
use stead_os::Program;

/// The oldest supported QEMU version. It is the first with `-netdev stream`, and Debian 12 ships it.
const OLDEST: [u32; 2] = [7, 2];
/// The probe timeout. QEMU normally responds in a tenth of a second, but can take much longer on an overloaded host.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The command-line options whose value names a feature that QEMU may lack. Each option is paired with the term that
/// messages use for that kind of feature.
const KINDS: [(&str, &str); 3] =
    [("-machine", "machine type"), ("-device", "device"), ("-netdev", "network")];

/// A machine type, device or network backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Feature {
    kind: &'static str,
    name: String,
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} {}", self.kind, self.name)
    }
}

/// Returns the features that an invocation uses.
pub(super) fn required_features(invocation: &Invocation) -> BTreeSet<Feature> {
    let part = |pair: &[std::ffi::OsString]| {
        let (_, kind) = KINDS.iter().find(|(option, _)| pair[0] == *option)?;
        let value = pair[1].to_str()?;
        let name = match serde_json::from_str::<serde_json::Value>(value) {
            Ok(object) => object["driver"].as_str()?.to_owned(),
            Err(_) => value.split(',').next()?.to_owned(),
        };
        Some(Feature { kind, name })
    };
    invocation.argv.windows(2).filter_map(part).collect()
}

/// Returns the features that nearly every machine uses.
pub(super) fn common_features() -> BTreeSet<Feature> {
    let machines: &[&str] = match Architecture::HOST {
        Architecture::Amd64 => &["pc", "q35"],
        Architecture::Arm64 => &["virt"],
    };
    let names: [&[&str]; 3] =
        [machines, &["virtio-blk-pci", "virtio-net-pci", "virtio-rng-pci"], &["tap", "stream", "user"]];
    let parts = KINDS.into_iter().zip(names).flat_map(|((_, kind), names)| {
        names.iter().map(move |name| Feature { kind, name: (*name).to_owned() })
    });
    parts.collect()
}

/// Checks QEMU's version and whether it has the features in `needs`. Returns `None` if QEMU does not respond. This
/// function blocks the calling thread.
pub(super) fn probe(needs: &BTreeSet<Feature>) -> Option<Probed> {
    let query =
        |words: &[&str]| Some(Program::new(PROGRAM.name).args(words).timeout(TIMEOUT).run().ok()?.text());
    let mut has = BTreeSet::new();
    for (option, kind) in KINDS {
        // QEMU for Arm has no default machine type, and some of these queries require one.
        let machine: &[&str] = if option == "-machine" { &[] } else { &["-machine", "none"] };
        has.extend(listed(kind, &query(&[machine, &[option, "help"]].concat())?));
    }
    evaluate(&query(&["-version"])?, &has, needs)
}

/// Parses the output of `-OPTION help`. Each line starts with a feature name; devices appear as `name "NAME", …`.
fn listed<'a>(kind: &'static str, help: &'a str) -> impl Iterator<Item = Feature> + 'a {
    let names = help.lines().filter_map(|line| line.trim_start_matches("name \"").split([' ', '"']).next());
    names.map(move |name| Feature { kind, name: name.to_owned() })
}

/// Compares QEMU's version and features with the requirements. `output` is the output of `-version`.
fn evaluate(output: &str, has: &BTreeSet<Feature>, needs: &BTreeSet<Feature>) -> Option<Probed> {
    let version = output.split_once("version ")?.1.split([' ', '\n']).next()?;
    let numbers: Vec<u32> = version.split('.').map_while(|number| number.parse().ok()).collect();
    let problems = match numbers[..] < OLDEST[..] {
        true => {
            vec![format!("QEMU {version} is too old: machines need {}.{} or newer", OLDEST[0], OLDEST[1])]
        }
        false => needs.difference(has).map(|part| format!("QEMU {version} lacks {part}")).collect(),
    };
    Some(Probed { version: version.to_owned(), problems })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_features_are_reported() {
        let argv = "-machine q35,usb=off -name user -device VGA -device {\"driver\":\"virtio-net-pci\"} -netdev user,id=n";
        let argv = argv.split(' ').map(Into::into).collect();
        let needs = required_features(&Invocation { program: PROGRAM, argv, cwd: "/".into() });
        let has: BTreeSet<Feature> = listed("machine type", "Supported machines are:\nq35    Standard PC\n")
            .chain(listed(
                "device",
                "Network devices:\nname \"virtio-net-pci\", bus PCI, alias \"virtio-net\"\n",
            ))
            .chain(listed("network", "Available netdev backend types:\nstream\ntap\n"))
            .collect();
        let lacks = |version| {
            evaluate(&format!("QEMU emulator version {version} (Debian)\n"), &has, &needs).unwrap().problems
        };
        assert_eq!(
            lacks("10.0.2"),
            ["QEMU 10.0.2 lacks the device VGA", "QEMU 10.0.2 lacks the network user"]
        );
        assert_eq!(lacks("7.2.0").len(), 2);
        assert_eq!(lacks("7.1.0"), ["QEMU 7.1.0 is too old: machines need 7.2 or newer"]);
        assert_eq!(evaluate("command not found", &has, &needs), None);
    }
}
