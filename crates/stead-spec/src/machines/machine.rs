//! The machine file, which describes a standalone machine. The flags of `stead machine run` use the same names and
//! syntax.

use crate::{BackendChoice, mounts::MountArg, oci::OciBase};
use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    str::FromStr,
};
use stead_core::{
    Bytes, KeyError, Memory, ParseError,
    names::{ImageName, MacAddress, NodeName},
    rate_limit::{Limits, Rate, RateUnit},
    text::{self, MAX_ENTRIES, SpecError},
};

/// The default timeout for a clean shutdown, in seconds.
pub const GRACE_SECONDS: u32 = 30;
/// The default size of the file that stores a machine's changes.
pub const KEEP_SIZE: Bytes = Bytes::gib(20);
/// The minimum size of the file that stores a machine's changes. It must hold a filesystem, its journal and some data.
const MIN_KEEP_SIZE: Bytes = Bytes::mib(128);
/// The maximum length of an interface name, in bytes (IFNAMSIZ without the terminating NUL).
const MAX_INTERFACE_NAME: usize = 15;
/// The NIC suffix that enables access to the metadata service, in Firecracker's syntax.
const METADATA_SUFFIX: &str = "/allow-mmds";
/// The minimum MTU for IPv4.
const MIN_MTU: u16 = 68;
/// The first UID and the size of systemd's range for dynamic service users (UIDS-GIDS.md).
const DYNAMIC_USERS: (u32, u32) = (61_184, 4_336);

/// A machine file, which describes a standalone machine. Relative paths are resolved against the file's directory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MachineFile {
    /// The machine's name. A name is generated if this is omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    /// The image to boot. Set at most one of `image`, `container` and `kernel`. With none of them, the first disk boots
    /// by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
    /// A container image to run: an OCI layout (a directory or tar archive), or an archive from `docker save`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<OciBase>,
    /// A command to run in the image. For a container, it replaces the default command. The machine stops when the
    /// command exits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Environment variables for `command` or the container's own command.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// A file with cloud-init user data, which a disk or kernel receives on a NoCloud drive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<PathBuf>,
    /// Host directories or files to share with an image or container, as `SOURCE:TARGET` or `SOURCE:TARGET:ro`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountArg>,
    /// A kernel to boot, as an uncompressed vmlinux or a bzImage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The initrd to boot with `kernel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initrd: Option<PathBuf>,
    /// Kernel command-line arguments to append to Stead's own. If there is no initrd and no `root=`, the first disk is
    /// the root filesystem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmdline: Option<String>,
    /// The backend that runs the machine. For a standalone machine, `auto` always means `qemu`, and `incus`
    /// and `metal` are not supported.
    #[serde(default)]
    pub backend: BackendChoice,
    /// The number of CPUs, or a percentage of the CPUs available on the host. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<Cpus>,
    /// The memory size, or a percentage of the host's memory. Defaults to 512MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Disks to attach, in order, such as `PATH`, `PATH:ro` or `PATH:rw:bytes=10MiB/s:ops=500/s:async`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskArg>,
    /// A file that stores changes to the image's filesystem. It is created if it does not exist. By default,
    /// a machine that is run with `--detach` uses a file that Stead manages. Other machines keep changes in
    /// memory and lose them when they stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<PathBuf>,
    /// The size of a newly created `keep` file. Defaults to 20GiB. The file is sparse, so it uses only the
    /// disk space that is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_size: Option<Bytes>,
    /// Network interfaces, in order: `user`, `switch:PATH` or a tap device name. Defaults to one `user`
    /// interface. Append `:rx=10MiB/s` and `:tx=10MiB/s` to limit bandwidth, `:rx-ops=500/s` and
    /// `:tx-ops=500/s` to limit packets, `:mtu=1400` to set the MTU, or `:address=10.0.0.1/24` to give an
    /// image a static address. Rate limits require Firecracker, and the namespace backend supports neither
    /// tap devices nor `:mtu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<NicArg>>,
    /// Host ports to forward to the machine, such as `8080:80`. The address defaults to 127.0.0.1. Requires a
    /// `user` interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<PublishArg>,
    /// A JSON file to serve to the guest through the metadata service. It may contain secrets, because Stead stores
    /// only its path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<PathBuf>,
    /// The entropy device: `none` to disable it, or a rate limit such as `64KiB/s`. Defaults to unlimited.
    /// Requires a VM backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rng: Option<RngArg>,
    /// The amount of memory that a balloon device reclaims from the guest while the guest does not need it.
    /// Requires a VM backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<Bytes>,
    /// The path of a Unix socket to create, through which host processes can connect to the guest's vsock
    /// ports. Requires Firecracker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<PathBuf>,
    /// A rate limit for console output, such as `1MiB/s`. Excess output is dropped. Requires Firecracker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_rate: Option<ConsoleRate>,
    /// The QEMU machine type. Defaults to `q35` with KVM and `pc` with emulation. On arm64, it is `virt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<MachineType>,
    /// Whether to add a graphics adapter. Use `stead machine screenshot` to see its display. Requires QEMU.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// Run the VMM in a chroot jail as an unprivileged user: `auto` or `UID:GID`. Requires Firecracker and
    /// root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail: Option<JailArg>,
    /// The timeout for a clean shutdown, in seconds. Defaults to 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace: Option<u32>,
    /// Whether to restore the machine from a boot snapshot instead of booting the kernel. The snapshot is
    /// created on first use. Requires a VM backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<bool>,
}

impl MachineFile {
    /// Parses a machine file. Call [`Self::check`] after merging in the command-line flags.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        text::from_yaml(file, yaml)
    }

    /// Returns the machine's network interfaces, applying the default.
    pub fn nics(&self) -> Vec<NicArg> {
        self.nics.clone().unwrap_or_else(|| vec![NicArg::default()])
    }

    /// Returns whether the machine runs `stead-node`, as opposed to the user's own kernel or disk.
    pub fn boots_node(&self) -> bool {
        self.image.is_some() || self.container.is_some()
    }

    /// Returns the disk whose own boot loader starts the machine, if there is no image and no kernel.
    pub fn boot_disk(&self) -> Option<&DiskArg> {
        self.disks.first().filter(|_| !self.boots_node() && self.kernel.is_none())
    }

    /// Rejects the keys that do not apply to what the machine boots.
    fn check_boot_keys(&self) -> Result<(), KeyError> {
        let (is_disk, is_node, forks) =
            (self.boot_disk().is_some(), self.boots_node(), self.fork == Some(true));
        let has_program = self.container.is_some() || !self.command.is_empty();
        let is_variable = |(name, value): (&String, &String)| {
            !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0')
        };
        let shares_files =
            !matches!(self.backend, BackendChoice::Fixed(backend) if !backend.supports_mounts());
        let own_loader = "cannot be used with a disk that boots by itself";
        let rules = [
            ("cmdline", is_disk && self.cmdline.is_some(), own_loader),
            ("command", is_disk && !self.command.is_empty(), own_loader),
            ("keep", is_disk && (self.keep.is_some() || self.keep_size.is_some()), own_loader),
            ("fork", is_disk && forks, own_loader),
            (
                "user_data",
                is_node && self.user_data.is_some(),
                "needs a disk or kernel, because images have no cloud-init",
            ),
            (
                "environment",
                !has_program && !self.environment.is_empty(),
                "needs a command or a container image",
            ),
            ("environment", !self.environment.iter().all(is_variable), "has an invalid name or value"),
            ("mounts", !is_node && !self.mounts.is_empty(), "needs an image or a container image"),
            ("mounts", forks && !self.mounts.is_empty(), "cannot be used with `fork`"),
            ("mounts", !shares_files && !self.mounts.is_empty(), "needs the qemu or namespace backend"),
            ("mounts", MountArg::any_overlap(&self.mounts), "has a target that is inside another one"),
        ];
        rules
            .into_iter()
            .find(|(_, fails, _)| *fails)
            .map_or(Ok(()), |(key, _, reason)| Err(KeyError::new(key, reason)))
    }

    /// Validates the combination of keys. An error's key and reason read as one sentence, with the key as its subject.
    pub fn check(&self) -> Result<(), KeyError> {
        let nics = self.nics.as_ref().map_or(0, Vec::len);
        for (key, count) in [
            ("disks", self.disks.len()),
            ("nics", nics),
            ("publish", self.publish.len()),
            ("mounts", self.mounts.len()),
        ] {
            if count > MAX_ENTRIES {
                return Err(KeyError::new(
                    key,
                    format!("has {count} entries, but the limit is {MAX_ENTRIES}"),
                ));
            }
        }
        let given = [self.image.is_some(), self.container.is_some(), self.kernel.is_some()];
        match given.into_iter().filter(|given| *given).count() {
            1 => {}
            0 if !self.disks.is_empty() => {}
            0 => {
                return Err(KeyError::new(
                    "image",
                    "is missing; set one of `image`, `container` and `kernel`",
                ));
            }
            _ => {
                return Err(KeyError::new(
                    "image",
                    "has a conflict: set only one of `image`, `container` and `kernel`",
                ));
            }
        }
        self.check_boot_keys()?;
        if self.kernel.is_none() && self.initrd.is_some() {
            return Err(KeyError::new("initrd", "requires `kernel`, because an image has its own initrd"));
        }
        if self.kernel.is_some() && (self.keep.is_some() || self.keep_size.is_some()) {
            return Err(KeyError::new(
                "keep",
                "cannot be used with `kernel`; attach a disk to store data instead",
            ));
        }
        if self.kernel.is_some() && self.fork == Some(true) {
            return Err(KeyError::new(
                "fork",
                "cannot be used with `kernel`, because only images support boot snapshots",
            ));
        }
        if self.metadata.is_some() && self.fork == Some(true) {
            return Err(KeyError::new(
                "fork",
                "cannot be used with `metadata`, because machines restored from the same boot snapshot \
                 would have another machine's metadata in their memory",
            ));
        }
        if self.kernel.is_some() && !self.command.is_empty() {
            return Err(KeyError::new(
                "command",
                "cannot be used with `kernel`; use `cmdline` to choose what the kernel starts",
            ));
        }
        if let Some(size) = self.keep_size.filter(|size| *size < MIN_KEEP_SIZE || size.0 > 1 << 46) {
            return Err(KeyError::new(
                "keep_size",
                format!("{size} is not between {MIN_KEEP_SIZE} and 64TiB"),
            ));
        }
        let users = self.nics().iter().filter(|nic| nic.kind == NicKind::User).count();
        if users == 0 && !self.publish.is_empty() {
            return Err(KeyError::new(
                "publish",
                "requires a `user` interface; on other interfaces, connect to the machine's own address",
            ));
        }
        if users > 1 {
            return Err(KeyError::new(
                "nics",
                "lists `user` more than once, which would make the default route ambiguous",
            ));
        }
        for nic in self.nics().iter().filter(|nic| nic.address.is_some()) {
            if !self.boots_node() || nic.kind == NicKind::User {
                let reason = match nic.kind == NicKind::User {
                    true => "a `user` interface already has one",
                    false => "a machine booted with `kernel` or from a disk configures its own network",
                };
                return Err(KeyError::new("nics", format!("cannot set `address`, because {reason}")));
            }
        }
        for (at, one) in self.publish.iter().enumerate() {
            if self.publish[..at].iter().any(|other| other.listen == one.listen) {
                return Err(KeyError::new("publish", format!("lists {} twice", one.listen)));
            }
        }
        Ok(())
    }
}

/// Implements serde and the JSON schema for a type that has the same string syntax in files and on the command line.
/// `$schema_name` is part of the published schema and must not change.
macro_rules! string_value {
    ($ty:ident, $schema_name:literal, $description:literal) => {
        impl Serialize for $ty {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                let text = self.to_string();
                // Write plain numbers without quotes.
                match text.parse::<u32>() {
                    Ok(number) if number.to_string() == text => s.serialize_u32(number),
                    _ => s.serialize_str(&text),
                }
            }
        }
        impl<'de> Deserialize<'de> for $ty {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                stead_core::text_or_number(d, $description)?.parse().map_err(serde::de::Error::custom)
            }
        }
        impl JsonSchema for $ty {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                $schema_name.into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": ["string", "integer"], "description": $description })
            }
        }
    };
}
string_value!(Cpus, "Cpus", "a CPU count such as 2, or a percentage of the available CPUs such as 50%");
string_value!(
    DiskArg,
    "DiskWord",
    "a file or block device, as PATH, PATH:ro or PATH:rw; append :bytes=10MiB/s or :ops=500/s for a rate \
     limit, :async for io_uring, or :backing to allow qcow2 backing files"
);
string_value!(
    NicArg,
    "NicWord",
    "user, switch:PATH or a tap device name; append /allow-mmds to serve metadata on this interface only, \
     /02:00:00:00:00:01 to set the MAC address, then :rx=10MiB/s, :tx=10MiB/s, :rx-ops=500/s or \
     :tx-ops=500/s for a rate limit, :mtu=1400 to set the MTU, or :address=10.0.0.1/24 to give an image a \
     static address"
);
string_value!(RngArg, "RngWord", "none, or a rate limit such as 64KiB/s");
string_value!(ConsoleRate, "ConsoleRate", "a rate limit such as 1MiB/s");
string_value!(JailArg, "JailWord", "auto or UID:GID");
string_value!(PublishArg, "PublishWord", "[ADDRESS:]HOST_PORT:MACHINE_PORT[/udp]");

/// A machine's CPU allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cpus {
    Number(u32),
    /// From 1 to 100 percent of the available CPUs.
    Percent(u8),
}

impl Cpus {
    /// Returns the CPU count for a host with `usable` CPUs. A percentage is rounded to the nearest count, with a
    /// minimum of one.
    pub fn count(self, usable: u32) -> u32 {
        match self {
            Self::Number(n) => n,
            Self::Percent(p) => ((u64::from(usable) * u64::from(p) + 50) / 100).max(1) as u32,
        }
    }
}
impl FromStr for Cpus {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        let bad = || {
            ParseError(format!(
                "invalid CPU count {:?}; expected a positive number, or a percentage from 1% to 100%",
                truncate(s)
            ))
        };
        match s.strip_suffix('%') {
            Some(percent) => match percent.trim_end().parse() {
                Ok(p @ 1..=100) => Ok(Self::Percent(p)),
                _ => Err(bad()),
            },
            None => s.parse().ok().filter(|n| *n > 0).map(Self::Number).ok_or_else(bad),
        }
    }
}
impl fmt::Display for Cpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(n) => write!(f, "{n}"),
            Self::Percent(p) => write!(f, "{p}%"),
        }
    }
}

/// The options of a value, as name-value pairs.
type Options<'a> = Vec<(&'a str, &'a str)>;

/// Splits the trailing colon-separated options from a value. Returns the remainder and the options.
fn options<'a>(text: &'a str, known: &[&str]) -> Result<(&'a str, Options<'a>), ParseError> {
    let (mut rest, mut found) = (text, Vec::new());
    while let Some((before, option)) = rest.rsplit_once(':') {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let looks_like_option =
            option.contains('=') && key.bytes().all(|b| b.is_ascii_lowercase() || b == b'-');
        match known.contains(&key) {
            true if found.iter().any(|(other, _)| *other == key) => {
                return Err(ParseError(format!("{:?} sets option {key} twice", truncate(text))));
            }
            true => found.push((key, value)),
            false if looks_like_option => {
                return Err(ParseError(format!(
                    "{:?} has an unknown option {key:?}, expected one of {}",
                    truncate(text),
                    known.join(", ")
                )));
            }
            false => break,
        }
        rest = before;
    }
    Ok((rest, found))
}

/// A disk argument, which names a file or block device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskArg {
    pub path: PathBuf,
    pub read_only: bool,
    /// The I/O rate limits.
    pub limits: Limits,
    /// Whether to use asynchronous I/O through io_uring.
    pub is_async: bool,
    /// Whether the image may reference other host files, such as qcow2 backing files or external data files.
    pub has_backing: bool,
}
string_value!(MountArg, "MountArg", "A shared directory or file, as SOURCE:TARGET or SOURCE:TARGET:ro.");

impl FromStr for DiskArg {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        let (place, options) = options(s, &["bytes", "ops", "async", "backing"])?;
        let (path, read_only) = match (place.strip_suffix(":ro"), place.strip_suffix(":rw")) {
            (Some(path), _) => (path, true),
            (_, Some(path)) => (path, false),
            _ => (place, false),
        };
        if path.is_empty() || path.contains('\0') {
            return Err(ParseError(format!(
                "disk {:?} has no path; expected PATH, PATH:ro or PATH:rw",
                truncate(s)
            )));
        }
        let mut disk = Self { path: path.into(), read_only, ..Self::default() };
        for (key, value) in options {
            match key {
                "bytes" => disk.limits.bytes = Some(Rate::parse(value, RateUnit::Bytes)?),
                "ops" => disk.limits.ops = Some(Rate::parse(value, RateUnit::Operations)?),
                _ if !value.is_empty() => {
                    return Err(ParseError(format!("option {key} in {:?} takes no value", truncate(s))));
                }
                "async" => disk.is_async = true,
                _ => disk.has_backing = true,
            }
        }
        Ok(disk)
    }
}
impl fmt::Display for DiskArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Always write the mode, because a path can end in text that looks like a mode or an option.
        write!(f, "{}:{}", self.path.display(), if self.read_only { "ro" } else { "rw" })?;
        write_limits(f, ["bytes", "ops"], self.limits)?;
        f.write_str(if self.is_async { ":async" } else { "" })?;
        f.write_str(if self.has_backing { ":backing" } else { "" })
    }
}

fn write_limits(f: &mut fmt::Formatter<'_>, keys: [&str; 2], limits: Limits) -> fmt::Result {
    let rates = [(limits.bytes, RateUnit::Bytes), (limits.ops, RateUnit::Operations)];
    for (key, (rate, counted)) in keys.into_iter().zip(rates) {
        if let Some(rate) = rate {
            write!(f, ":{key}={}", rate.text(counted))?;
        }
    }
    Ok(())
}

/// A network interface argument.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NicArg {
    pub kind: NicKind,
    /// The MAC address. One is generated if this is `None`.
    pub mac: Option<MacAddress>,
    /// The MTU. The guest uses its own default if this is `None`.
    pub mtu: Option<u16>,
    /// Rate limits for traffic to the machine.
    pub rx: Limits,
    /// Rate limits for traffic from the machine.
    pub tx: Limits,
    /// Whether this interface can reach the metadata service. If no interface sets this, Firecracker serves it on
    /// every interface, and other backends on the first user or switch interface.
    pub has_metadata: bool,
    /// A static address, for a machine that boots an image. The machine uses DHCP if this is `None`.
    pub address: Option<Ipv4Net>,
}

/// What a network interface is connected to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum NicKind {
    /// A private user-mode network with outbound access, provided by passt. It does not require root.
    #[default]
    User,
    /// A Stead switch, identified by its socket path.
    Switch(PathBuf),
    /// A tap device on the host.
    Tap(String),
}
impl FromStr for NicArg {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        let bad = |reason: &str| {
            ParseError(format!(
                "network interface {:?} {reason}; expected user, switch:PATH or a tap device name",
                truncate(s)
            ))
        };
        let (place, options) = options(s, &["rx", "tx", "rx-ops", "tx-ops", "mtu", "address"])?;
        let (plug, mac) = match place.rsplit_once('/').map(|(plug, mac)| (plug, mac.parse())) {
            Some((plug, Ok(mac))) => (plug, Some(mac)),
            _ => (place, None),
        };
        let (plug, has_metadata) =
            plug.strip_suffix(METADATA_SUFFIX).map_or((plug, false), |plug| (plug, true));
        let kind = match plug.strip_prefix("switch:") {
            Some("") => return Err(bad("has no socket path")),
            Some(path) => NicKind::Switch(path.into()),
            None if plug == "user" => NicKind::User,
            None if plug.contains('/') => return Err(bad("has no valid MAC address after the /")),
            None if plug.is_empty()
                || plug.len() > MAX_INTERFACE_NAME
                || plug.contains(char::is_whitespace) =>
            {
                return Err(bad("is not a valid interface name"));
            }
            None => NicKind::Tap(plug.to_owned()),
        };
        let mut nic = Self { kind, mac, has_metadata, ..Self::default() };
        for (key, value) in options {
            match key {
                "rx" => nic.rx.bytes = Some(Rate::parse(value, RateUnit::Bytes)?),
                "tx" => nic.tx.bytes = Some(Rate::parse(value, RateUnit::Bytes)?),
                "rx-ops" => nic.rx.ops = Some(Rate::parse(value, RateUnit::Operations)?),
                "tx-ops" => nic.tx.ops = Some(Rate::parse(value, RateUnit::Operations)?),
                "address" => {
                    let address = value.parse::<Ipv4Net>().ok().filter(|net| net.prefix_len() > 0);
                    nic.address = Some(address.ok_or_else(|| {
                        ParseError(format!(
                            "invalid address {:?}; expected an IPv4 address with a prefix length, such as 10.0.0.1/24",
                            truncate(value)
                        ))
                    })?);
                }
                _ => {
                    let mtu = value.parse().ok().filter(|mtu| *mtu >= MIN_MTU);
                    nic.mtu = Some(mtu.ok_or_else(|| {
                        ParseError(format!(
                            "invalid MTU {:?}; expected a number from {MIN_MTU} to {}",
                            truncate(value),
                            u16::MAX
                        ))
                    })?);
                }
            }
        }
        Ok(nic)
    }
}
impl fmt::Display for NicArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            NicKind::User => f.write_str("user")?,
            NicKind::Switch(path) => write!(f, "switch:{}", path.display())?,
            NicKind::Tap(name) => f.write_str(name)?,
        }
        f.write_str(if self.has_metadata { METADATA_SUFFIX } else { "" })?;
        self.mac.map_or(Ok(()), |mac| write!(f, "/{mac}"))?;
        write_limits(f, ["rx", "rx-ops"], self.rx)?;
        write_limits(f, ["tx", "tx-ops"], self.tx)?;
        self.mtu.map_or(Ok(()), |mtu| write!(f, ":mtu={mtu}"))?;
        self.address.map_or(Ok(()), |address| write!(f, ":address={address}"))
    }
}

/// A QEMU machine type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MachineType {
    /// The i440FX chipset, with PCI. It boots faster under emulation.
    Pc,
    /// The Q35 chipset, with PCI Express.
    Q35,
    /// The generic Arm platform, with PCI Express. It is the only machine type on arm64.
    Virt,
}
impl MachineType {
    pub fn architecture(self) -> stead_core::Architecture {
        match self {
            Self::Pc | Self::Q35 => stead_core::Architecture::Amd64,
            Self::Virt => stead_core::Architecture::Arm64,
        }
    }
}
impl FromStr for MachineType {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        [Self::Pc, Self::Q35, Self::Virt]
            .into_iter()
            .find(|kind| kind.to_string().eq_ignore_ascii_case(s))
            .ok_or_else(|| ParseError("expected pc or q35, or virt on arm64".into()))
    }
}
impl fmt::Display for MachineType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pc => "pc",
            Self::Q35 => "q35",
            Self::Virt => "virt",
        })
    }
}

/// The setting for a machine's entropy device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RngArg {
    /// The machine has no entropy device.
    None,
    /// The entropy device has a rate limit.
    Limited(Rate),
}
impl FromStr for RngArg {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        if s.eq_ignore_ascii_case("none") {
            Ok(Self::None)
        } else {
            Rate::parse(s, RateUnit::Bytes).map(Self::Limited)
        }
    }
}
impl fmt::Display for RngArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Limited(rate) => f.write_str(&rate.text(RateUnit::Bytes)),
        }
    }
}

/// A rate limit for console output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsoleRate(pub Rate);
impl FromStr for ConsoleRate {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        Rate::parse(s, RateUnit::Bytes).map(Self)
    }
}
impl fmt::Display for ConsoleRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text(RateUnit::Bytes))
    }
}

/// The user that runs a jailed VMM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JailArg {
    /// A dedicated user ID derived from the machine's name.
    Auto,
    /// An explicit user and group.
    User { uid: u32, gid: u32 },
}

impl JailArg {
    /// Returns the UID and GID for the named machine. Derived IDs lie in systemd's `DynamicUser=` range.
    pub fn owner(self, machine: &str) -> (u32, u32) {
        match self {
            Self::User { uid, gid } => (uid, gid),
            Self::Auto => {
                // FNV-1a, chosen because the hash must be stable across releases.
                let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
                let id = DYNAMIC_USERS.0 + machine.bytes().fold(0x811c_9dc5, mix) % DYNAMIC_USERS.1;
                (id, id)
            }
        }
    }
}
impl FromStr for JailArg {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        if s.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        // Reject root, which could escape the jail, and u32::MAX, which chown(2) treats as "unchanged".
        let id = |text: &str| text.parse().ok().filter(|id| (1..u32::MAX).contains(id));
        let ids = s.split_once(':').and_then(|(uid, gid)| Some((id(uid)?, id(gid)?)));
        let (uid, gid) = ids.ok_or_else(|| {
            ParseError(format!(
                "invalid jail user {:?}; expected auto or UID:GID, with nonzero IDs",
                truncate(s)
            ))
        })?;
        Ok(Self::User { uid, gid })
    }
}
impl fmt::Display for JailArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::User { uid, gid } => write!(f, "{uid}:{gid}"),
        }
    }
}

/// A host port that is forwarded to the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishArg {
    /// The address to listen on. Defaults to the loopback address.
    pub listen: SocketAddr,
    /// The target port on the machine.
    pub port: u16,
    pub udp: bool,
}
impl FromStr for PublishArg {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        let bad = || {
            ParseError(format!(
                "invalid port forward {:?}; expected [ADDRESS:]HOST_PORT:MACHINE_PORT[/udp]",
                truncate(s)
            ))
        };
        let text = s.to_ascii_lowercase();
        let (ports, udp) = match text.strip_suffix("/udp") {
            Some(ports) => (ports, true),
            None => (text.strip_suffix("/tcp").unwrap_or(&text), false),
        };
        let port = |text: &str| text.parse().ok().filter(|port: &u16| *port != 0).ok_or_else(bad);
        let (host, inside) = ports.rsplit_once(':').ok_or_else(bad)?;
        let listen = match host.rsplit_once(':') {
            None => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port(host)?),
            Some((address, host)) => {
                let address = address.strip_prefix('[').and_then(|a| a.strip_suffix(']')).unwrap_or(address);
                SocketAddr::new(address.parse::<IpAddr>().map_err(|_| bad())?, port(host)?)
            }
        };
        Ok(Self { listen, port: port(inside)?, udp })
    }
}
impl fmt::Display for PublishArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.listen, self.port, if self.udp { "/udp" } else { "" })
    }
}

/// Truncates a value for use in an error message.
fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn percentages_are_relative_to_available_resources() {
        let cpus = |text: &str, usable| text.parse::<Cpus>().unwrap().count(usable);
        assert_eq!(
            (cpus("3", 2), cpus("50%", 8), cpus("1%", 8), cpus("100%", 6), cpus("30%", 2)),
            (3, 4, 1, 6, 1)
        );
        let memory = |text: &str| text.parse::<Memory>().unwrap().resolve(Bytes::gib(1));
        assert_eq!(["50%", "100%", "33%"].map(memory), [512, 1024, 337].map(Bytes::mib));
        for bad in ["0", "0%", "101%", "-1", "1.5", "", "two", "4294967296"] {
            assert!(bad.parse::<Cpus>().is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_disk_nic_and_publish_arguments() {
        let disk = |text: &str| text.parse::<DiskArg>().map(|d| (d.path.display().to_string(), d.read_only));
        assert_eq!(disk("a:b.img"), Ok(("a:b.img".into(), false)));
        assert_eq!(disk("a.img:ro"), Ok(("a.img".into(), true)));
        assert!(disk(":ro").is_err() && disk("").is_err());
        let limited: DiskArg = "a.img:ro:bytes=1MiB/s:ops=5/s:async".parse().unwrap();
        assert_eq!(limited.to_string(), "a.img:ro:bytes=1MiB/s:ops=5/s:async");
        assert!(limited.is_async && limited.read_only && limited.limits.ops.unwrap().amount == 5);
        // If the mode is explicit, any text before it is part of the path, even if it looks like an option.
        assert_eq!(disk("a:bytes=1:rw"), Ok(("a:bytes=1".into(), false)));
        for bad in ["a.img:byte=1", "a.img:bytes=x", "a.img:bytes=1:bytes=2", "a.img:async=1", "a.img:bytes"]
        {
            assert!(disk(bad).is_err(), "{bad}");
        }
        let nic = |text: &str| text.parse::<NicArg>().map(|nic| nic.kind);
        assert_eq!(nic("user"), Ok(NicKind::User));
        assert_eq!(nic("tap0/02:00:00:00:00:01"), Ok(NicKind::Tap("tap0".into())));
        assert_eq!(nic("switch:/run/s/02:00:00:00:00:01"), Ok(NicKind::Switch("/run/s".into())));
        assert_eq!(nic("switch:/run/s"), Ok(NicKind::Switch("/run/s".into())));
        let limited: NicArg = "tap0/02:00:00:00:00:01:tx=1MiB/s:mtu=1400".parse().unwrap();
        assert_eq!((limited.mtu, limited.mac.is_some(), limited.rx.is_none()), (Some(1400), true, true));
        for bad in [
            "",
            "tap0/xx",
            "a name",
            "sixteen-letters-",
            "switch:",
            "tap0:mtu=10",
            "tap0:speed=1",
            "tap0:rx=0",
        ] {
            assert!(nic(bad).is_err(), "{bad}");
        }
        let publish = |text: &str| text.parse::<PublishArg>().map(|p| p.to_string());
        assert_eq!(publish("8080:80"), Ok("127.0.0.1:8080:80".into()));
        assert_eq!(publish("[::1]:53:53/udp"), Ok("[::1]:53:53/udp".into()));
        for bad in ["80", "0:80", "80:0", "x:80:80", "::80:80x", "8080:80/sctp"] {
            assert!(publish(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn jailed_machines_get_distinct_users() {
        let jail = |text: &str| text.parse::<JailArg>().map(|jail| jail.owner("web"));
        assert_eq!(jail("7:8"), Ok((7, 8)));
        let (uid, gid) = jail("auto").unwrap();
        assert!(uid == gid && (61_184..=65_519).contains(&uid));
        assert_ne!(JailArg::Auto.owner("web2").0, uid);
        for bad in ["", "0:0", "7", "root", "4294967295:1", "7:8:9"] {
            assert!(jail(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_key_combinations_are_rejected() {
        let rejected_key = |yaml: &str| MachineFile::from_yaml("m", yaml).unwrap().check().unwrap_err().key;
        assert_eq!(rejected_key("{}"), "image");
        assert_eq!(rejected_key("{disks: [a.raw], cmdline: quiet}"), "cmdline");
        assert_eq!(rejected_key("{disks: [a.raw], mounts: ['a:/a']}"), "mounts");
        assert_eq!(rejected_key("{image: base, mounts: ['a:/a', 'b:/a/b:ro']}"), "mounts");
        assert_eq!(rejected_key("{image: base, user_data: u}"), "user_data");
        assert_eq!(rejected_key("{image: base, environment: {A: b}}"), "environment");
        assert_eq!(rejected_key("{image: base, kernel: k}"), "image");
        assert_eq!(rejected_key("{image: base, initrd: i}"), "initrd");
        assert_eq!(rejected_key("{container: a.tar, kernel: k}"), "image");
        assert_eq!(rejected_key("{kernel: k, command: [ls]}"), "command");
        assert_eq!(rejected_key("{kernel: k, keep: f}"), "keep");
        assert_eq!(rejected_key("{image: base, keep: f, keep_size: 1MiB}"), "keep_size");
        assert_eq!(rejected_key("{image: base, nics: [tap0], publish: [\"80:80\"]}"), "publish");
        assert_eq!(rejected_key("{image: base, nics: [user, user]}"), "nics");
        assert_eq!(rejected_key("{image: base, publish: [\"80:80\", \"127.0.0.1:80:81\"]}"), "publish");
        assert!(MachineFile::from_yaml("m", "{kernel: k, cpus: 2, memory: 1GiB}").unwrap().check().is_ok());
    }

    proptest! {
        #[test]
        fn arguments_round_trip(path in "[a-z/:.]{1,20}", read_only: bool, mac: [u8; 6], port in 1u16.., udp: bool, amount in 1u64..1 << 50) {
            let rate = Some(Rate { amount, period_ms: 100, burst: 7 });
            let limits = Limits { bytes: rate, ops: rate };
            let disk = DiskArg { path: path.clone().into(), read_only, limits, is_async: read_only, has_backing: !read_only };
            prop_assert_eq!(disk.to_string().parse(), Ok(disk));
            for kind in [NicKind::User, NicKind::Switch(path.into()), NicKind::Tap("tap7".into())] {
                let nic = NicArg { kind, mac: Some(MacAddress(mac)), mtu: Some(port.max(68)), rx: limits, tx: limits, address: None, has_metadata: read_only };
                prop_assert_eq!(nic.to_string().parse(), Ok(nic));
            }
            let published = PublishArg { listen: SocketAddr::new(Ipv4Addr::from([mac[0], mac[1], mac[2], mac[3]]).into(), port), port, udp };
            prop_assert_eq!(published.to_string().parse(), Ok(published));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}") {
            let _ = (text.parse::<Cpus>(), text.parse::<DiskArg>(), text.parse::<NicArg>(), text.parse::<PublishArg>());
            let _ = (text.parse::<RngArg>(), text.parse::<JailArg>());
        }
    }
}
