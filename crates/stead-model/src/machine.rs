//! The machine file: one machine without a cluster. The flags of `stead machine run` say the same, in the same words.

use crate::{
    cluster::BackendChoice,
    names::{ImageName, MacAddress, NodeName},
    rates::{Counted, Limits, Rate},
    recipe::OciBase,
    sizes::{Bytes, Memory},
    text::{self, MAX_ENTRIES, SpecError},
};
use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    str::FromStr,
};

/// Seconds a machine has for a clean shutdown unless told otherwise.
pub const GRACE_SECONDS: u32 = 30;
/// The size of a file that keeps changes unless told otherwise.
pub const KEEP_SIZE: Bytes = Bytes::gib(20);
/// The least size of such a file: a filesystem with its journal, and some room.
const LEAST_KEEP_SIZE: Bytes = Bytes::mib(128);
/// The longest name of a network interface, bytes (IFNAMSIZ without its end).
const LONGEST_INTERFACE: usize = 15;
/// After an interface that leads to the machine's metadata, as Firecracker's users write it.
const METADATA_WORD: &str = "/allow-mmds";
/// The least MTU that IPv4 works with.
const LEAST_MTU: u16 = 68;
/// The first user id that systemd gives to services for as long as they run, and how many there are (UIDS-GIDS.md).
const DYNAMIC_USERS: (u32, u32) = (61_184, 4_336);

/// A machine file. Relative paths in it are relative to its own folder.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MachineFile {
    /// Its name; made up when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    /// The image it boots. Either this, `container` or `kernel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
    /// The container image that it runs: the folder or tar of an OCI layout, or what `docker save` wrote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<OciBase>,
    /// The one program that runs in an image, instead of a container's own. When it has ended, so has the machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// The kernel it boots: an uncompressed one (vmlinux) or a bzImage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The initrd of that kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initrd: Option<PathBuf>,
    /// Kernel arguments, after Stead's own. Without an initrd and `root=` here, the first disk is the root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmdline: Option<String>,
    /// `auto` or a backend.
    #[serde(default)]
    pub backend: BackendChoice,
    /// CPUs: a number, or a share of those that may be used here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<Cpus>,
    /// Memory: an amount, or a share of what may be used here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Disks, in order: `PATH`, `PATH:ro`, `PATH:rw:bytes=10MiB/s:ops=500/s:async`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskWord>,
    /// A file that keeps the changes of an image, made when missing. Without it they are in memory, and gone with the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<PathBuf>,
    /// The size that such a file is made with. It takes only as much room as is used of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_size: Option<Bytes>,
    /// Interfaces, in order: `user`, `switch:PATH`, or the name of a tap; one `user` when absent. `:rx=10MiB/s` and `:tx=10MiB/s`
    /// after one limit what it receives and sends, `:rx-ops=500/s` and `:tx-ops=500/s` its packets, `:mtu=1400` sets its MTU, and
    /// `:address=10.0.0.1/24` the address that an image has there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<NicWord>>,
    /// Ports of this host that lead to the machine: `8080:80`. They need an interface `user`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<PublishWord>,
    /// A file with a JSON object for the guest to read. May hold secrets: only its path is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<PathBuf>,
    /// Its source of random numbers: `none`, or how much it gives, such as `64KiB/s`; all that is asked for when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rng: Option<RngWord>,
    /// Memory that the host takes back for as long as the guest can do without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<Bytes>,
    /// A socket to be made, by which programs of this host reach the guest's vsock ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<PathBuf>,
    /// What its console may print, such as `1MiB/s`; the rest is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_rate: Option<ConsoleRate>,
    /// The chipset that QEMU gives it; `q35` under KVM and `pc` by emulation when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<MachineType>,
    /// Whether it has a graphics card: `stead machine screenshot` shows what is on its screen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// Locks the process that runs it into a directory, as a user of its own: `auto`, or `UID:GID`. Needs root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail: Option<JailWord>,
    /// Seconds it has for a clean shutdown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace: Option<u32>,
    /// Whether it goes on from a saved start of its image, which is made when it is first needed, instead of starting its
    /// kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<bool>,
}

impl MachineFile {
    /// Reads a machine file. [`Self::check`] is for when the flags have been added.
    ///
    /// # Errors
    /// [`SpecError`] with line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        text::from_yaml(file, yaml)
    }

    /// The interfaces it gets.
    pub fn nics(&self) -> Vec<NicWord> {
        self.nics.clone().unwrap_or_else(|| vec![NicWord::default()])
    }

    /// The rules between keys. The error is the key, and what is wrong with it.
    ///
    /// # Errors
    /// What no machine can be.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        let nics = self.nics.as_ref().map_or(0, Vec::len);
        for (key, count) in [("disks", self.disks.len()), ("nics", nics), ("publish", self.publish.len())] {
            if count > MAX_ENTRIES {
                return Err((key, format!("has {count} entries, which exceed the limit of {MAX_ENTRIES}")));
            }
        }
        let given = [self.image.is_some(), self.container.is_some(), self.kernel.is_some()];
        match given.into_iter().filter(|given| *given).count() {
            1 => {}
            0 => {
                return Err((
                    "image",
                    "is missing: a machine boots one, or a `container` or `kernel`".into(),
                ));
            }
            _ => {
                return Err((
                    "image",
                    "is not all: a machine boots an image, a `container` or a `kernel`".into(),
                ));
            }
        }
        if self.kernel.is_none() && self.initrd.is_some() {
            return Err(("initrd", "belongs to a kernel: an image has its own".into()));
        }
        if self.kernel.is_some() && (self.keep.is_some() || self.keep_size.is_some()) {
            return Err(("keep", "belongs to an image: a kernel has the disks that it is given".into()));
        }
        if self.kernel.is_some() && self.fork == Some(true) {
            return Err(("fork", "belongs to an image: only its node knows where to go on".into()));
        }
        if self.metadata.is_some() && self.fork == Some(true) {
            return Err((
                "fork",
                "does not go with `metadata`: those of one machine would be in the others' memory".into(),
            ));
        }
        if self.kernel.is_some() && !self.command.is_empty() {
            return Err(("command", "belongs to an image: a kernel starts what its `cmdline` says".into()));
        }
        if let Some(size) = self.keep_size.filter(|size| *size < LEAST_KEEP_SIZE || size.0 > 1 << 46) {
            return Err(("keep_size", format!("{size} is not between {LEAST_KEEP_SIZE} and 64TiB")));
        }
        let users = self.nics().iter().filter(|nic| nic.kind == NicKind::User).count();
        if users == 0 && !self.publish.is_empty() {
            return Err((
                "publish",
                "needs an interface `user`: what is behind another is reached at its own address".into(),
            ));
        }
        if users > 1 {
            return Err((
                "nics",
                "has `user` more than once: the machine would not know which way is out".into(),
            ));
        }
        for nic in self.nics().iter().filter(|nic| nic.address.is_some()) {
            if self.kernel.is_some() || nic.kind == NicKind::User {
                let why = match nic.kind == NicKind::User {
                    true => "an interface `user` has one already",
                    false => "a kernel's system sets its own",
                };
                return Err(("nics", format!("has an `address` that cannot be given: {why}")));
            }
        }
        for (at, one) in self.publish.iter().enumerate() {
            if self.publish[..at].iter().any(|other| other.listen == one.listen) {
                return Err(("publish", format!("has {} twice", one.listen)));
            }
        }
        Ok(())
    }
}

/// Why a word cannot be understood: a lowercase fragment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WordError(String);

impl WordError {
    pub(crate) fn new(why: String) -> Self {
        Self(why)
    }
}

/// What is written as one word, in files and on the command line.
macro_rules! word {
    ($ty:ident, $description:literal) => {
        impl Serialize for $ty {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                let word = self.to_string();
                // As people write it.
                match word.parse::<u32>() {
                    Ok(number) if number.to_string() == word => s.serialize_u32(number),
                    _ => s.serialize_str(&word),
                }
            }
        }
        impl<'de> Deserialize<'de> for $ty {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                crate::sizes::text_or_number(d, $description)?.parse().map_err(serde::de::Error::custom)
            }
        }
        impl JsonSchema for $ty {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($ty).into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": ["string", "integer"], "description": $description })
            }
        }
    };
}
word!(Cpus, "a number of CPUs such as 2, or a share of those that may be used here such as 50%");
word!(
    DiskWord,
    "a file or block device: PATH, PATH:ro or PATH:rw; :bytes=10MiB/s and :ops=500/s after it limit it, :async does its work in the background, :backing lets a qcow2 file name others"
);
word!(
    NicWord,
    "user, switch:PATH or the name of a tap; /allow-mmds after it leads to the metadata by this interface only, /02:00:00:00:00:01 sets the hardware address, then :rx=10MiB/s, :tx=10MiB/s, :rx-ops=500/s and :tx-ops=500/s limit it, :mtu=1400 sets its MTU, and :address=10.0.0.1/24 the address that an image has there"
);
word!(RngWord, "none, or bytes of random numbers in a time, such as 64KiB/s");
word!(ConsoleRate, "bytes in a time, such as 1MiB/s");
word!(JailWord, "auto, or UID:GID");
word!(PublishWord, "[ADDRESS:]PORT:PORT_OF_THE_MACHINE[/udp]");

/// CPUs of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cpus {
    /// That many.
    Number(u32),
    /// 1 to 100 per cent of those that may be used here.
    Percent(u8),
}

impl Cpus {
    /// How many that is where `usable` may be used. A share is rounded to the nearest whole one, and is at least one.
    pub fn of(self, usable: u32) -> u32 {
        match self {
            Self::Number(n) => n,
            Self::Percent(p) => ((u64::from(usable) * u64::from(p) + 50) / 100).max(1) as u32,
        }
    }
}
impl FromStr for Cpus {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        let bad = || WordError(format!("{:?} is neither a number of CPUs from 1 on nor 1% to 100%", cut(s)));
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

/// Options of a word: name and value.
type Options<'a> = Vec<(&'a str, &'a str)>;

/// Takes the options off the end of a word, each after a colon. The answer is the rest, and the options as they were written.
fn options<'a>(word: &'a str, known: &[&str]) -> Result<(&'a str, Options<'a>), WordError> {
    let (mut rest, mut found) = (word, Vec::new());
    while let Some((before, option)) = rest.rsplit_once(':') {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let looks_like_one = option.contains('=') && key.bytes().all(|b| b.is_ascii_lowercase() || b == b'-');
        match known.contains(&key) {
            true if found.iter().any(|(other, _)| *other == key) => {
                return Err(WordError(format!("{:?} has {key} twice", cut(word))));
            }
            true => found.push((key, value)),
            false if looks_like_one => {
                return Err(WordError(format!(
                    "{:?} has an unknown option {key:?}; known are {}",
                    cut(word),
                    known.join(", ")
                )));
            }
            false => break,
        }
        rest = before;
    }
    Ok((rest, found))
}

/// A disk: a file or a block device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskWord {
    /// Where it is.
    pub path: PathBuf,
    /// Whether the machine may only read it.
    pub read_only: bool,
    /// What may pass.
    pub limits: Limits,
    /// Whether its work is done in the background, by io_uring.
    pub is_async: bool,
    /// Whether the file may name other files of the host, below it or instead of it, as those in QEMU's own format can.
    pub has_backing: bool,
}
impl FromStr for DiskWord {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        let (place, options) = options(s, &["bytes", "ops", "async", "backing"])?;
        let (path, read_only) = match (place.strip_suffix(":ro"), place.strip_suffix(":rw")) {
            (Some(path), _) => (path, true),
            (_, Some(path)) => (path, false),
            _ => (place, false),
        };
        if path.is_empty() || path.contains('\0') {
            return Err(WordError(format!("{:?} names no disk; write PATH, PATH:ro or PATH:rw", cut(s))));
        }
        let mut disk = Self { path: path.into(), read_only, ..Self::default() };
        for (key, value) in options {
            match key {
                "bytes" => disk.limits.bytes = Some(Rate::parse(value, Counted::Bytes)?),
                "ops" => disk.limits.ops = Some(Rate::parse(value, Counted::Operations)?),
                _ if !value.is_empty() => {
                    return Err(WordError(format!("{:?}: {key} takes no value", cut(s))));
                }
                "async" => disk.is_async = true,
                _ => disk.has_backing = true,
            }
        }
        Ok(disk)
    }
}
impl fmt::Display for DiskWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Always with its mode: a path may end as one does, or as an option.
        write!(f, "{}:{}", self.path.display(), if self.read_only { "ro" } else { "rw" })?;
        write_limits(f, ["bytes", "ops"], self.limits)?;
        f.write_str(if self.is_async { ":async" } else { "" })?;
        f.write_str(if self.has_backing { ":backing" } else { "" })
    }
}

fn write_limits(f: &mut fmt::Formatter<'_>, keys: [&str; 2], limits: Limits) -> fmt::Result {
    let rates = [(limits.bytes, Counted::Bytes), (limits.ops, Counted::Operations)];
    for (key, (rate, counted)) in keys.into_iter().zip(rates) {
        if let Some(rate) = rate {
            write!(f, ":{key}={}", rate.text(counted))?;
        }
    }
    Ok(())
}

/// An interface, and what it is plugged into.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NicWord {
    /// What it is plugged into.
    pub kind: NicKind,
    /// Its hardware address; computed when absent.
    pub mac: Option<MacAddress>,
    /// Its MTU; what the guest takes when absent.
    pub mtu: Option<u16>,
    /// What the machine may receive.
    pub rx: Limits,
    /// What the machine may send.
    pub tx: Limits,
    /// Whether it leads to the machine's metadata. If none says so, all do that can.
    pub has_metadata: bool,
    /// The address that an image's node gives it, with the length of its network's prefix; it asks for one by DHCP when absent.
    pub address: Option<Ipv4Net>,
}

/// What an interface is plugged into.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum NicKind {
    /// A network of its own with a way out, by passt. Needs no root.
    #[default]
    User,
    /// A switch's socket.
    Switch(PathBuf),
    /// A tap of this host.
    Tap(String),
}
impl FromStr for NicWord {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        let bad = |why: &str| {
            WordError(format!("{:?} {why}; write user, switch:PATH or the name of a tap", cut(s)))
        };
        let (place, options) = options(s, &["rx", "tx", "rx-ops", "tx-ops", "mtu", "address"])?;
        let (plug, mac) = match place.rsplit_once('/').map(|(plug, mac)| (plug, mac.parse())) {
            Some((plug, Ok(mac))) => (plug, Some(mac)),
            _ => (place, None),
        };
        let (plug, has_metadata) =
            plug.strip_suffix(METADATA_WORD).map_or((plug, false), |plug| (plug, true));
        let kind = match plug.strip_prefix("switch:") {
            Some("") => return Err(bad("names no socket")),
            Some(path) => NicKind::Switch(path.into()),
            None if plug == "user" => NicKind::User,
            None if plug.contains('/') => return Err(bad("has no hardware address after its /")),
            None if plug.is_empty()
                || plug.len() > LONGEST_INTERFACE
                || plug.contains(char::is_whitespace) =>
            {
                return Err(bad("is no interface"));
            }
            None => NicKind::Tap(plug.to_owned()),
        };
        let mut nic = Self { kind, mac, has_metadata, ..Self::default() };
        for (key, value) in options {
            match key {
                "rx" => nic.rx.bytes = Some(Rate::parse(value, Counted::Bytes)?),
                "tx" => nic.tx.bytes = Some(Rate::parse(value, Counted::Bytes)?),
                "rx-ops" => nic.rx.ops = Some(Rate::parse(value, Counted::Operations)?),
                "tx-ops" => nic.tx.ops = Some(Rate::parse(value, Counted::Operations)?),
                "address" => {
                    let address = value.parse::<Ipv4Net>().ok().filter(|net| net.prefix_len() > 0);
                    nic.address = Some(address.ok_or_else(|| {
                        WordError(format!("{:?} is no address with a prefix, as 10.0.0.1/24", cut(value)))
                    })?);
                }
                _ => {
                    let mtu = value.parse().ok().filter(|mtu| *mtu >= LEAST_MTU);
                    nic.mtu = Some(mtu.ok_or_else(|| {
                        WordError(format!("{:?} is no MTU from {LEAST_MTU} to {}", cut(value), u16::MAX))
                    })?);
                }
            }
        }
        Ok(nic)
    }
}
impl fmt::Display for NicWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            NicKind::User => f.write_str("user")?,
            NicKind::Switch(path) => write!(f, "switch:{}", path.display())?,
            NicKind::Tap(name) => f.write_str(name)?,
        }
        f.write_str(if self.has_metadata { METADATA_WORD } else { "" })?;
        self.mac.map_or(Ok(()), |mac| write!(f, "/{mac}"))?;
        write_limits(f, ["rx", "rx-ops"], self.rx)?;
        write_limits(f, ["tx", "tx-ops"], self.tx)?;
        self.mtu.map_or(Ok(()), |mtu| write!(f, ":mtu={mtu}"))?;
        self.address.map_or(Ok(()), |address| write!(f, ":address={address}"))
    }
}

/// A chipset of QEMU's, by QEMU's name for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MachineType {
    /// i440FX, with PCI. An emulated kernel starts sooner on it.
    Pc,
    /// Q35, with PCI Express.
    Q35,
}
impl FromStr for MachineType {
    type Err = &'static str;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        [Self::Pc, Self::Q35]
            .into_iter()
            .find(|kind| kind.to_string().eq_ignore_ascii_case(s))
            .ok_or("expected pc or q35")
    }
}
impl fmt::Display for MachineType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pc => "pc",
            Self::Q35 => "q35",
        })
    }
}

/// A source of random numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RngWord {
    /// There is none.
    None,
    /// It gives so many bytes.
    Limited(Rate),
}
impl FromStr for RngWord {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        if s.eq_ignore_ascii_case("none") {
            Ok(Self::None)
        } else {
            Rate::parse(s, Counted::Bytes).map(Self::Limited)
        }
    }
}
impl fmt::Display for RngWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Limited(rate) => f.write_str(&rate.text(Counted::Bytes)),
        }
    }
}

/// What a console may print.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsoleRate(pub Rate);
impl FromStr for ConsoleRate {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        Rate::parse(s, Counted::Bytes).map(Self)
    }
}
impl fmt::Display for ConsoleRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text(Counted::Bytes))
    }
}

/// Whose process runs a machine that is locked in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JailWord {
    /// A user that nobody else is, made of the machine's name.
    Auto,
    /// This user and group.
    User {
        /// User.
        uid: u32,
        /// Group.
        gid: u32,
    },
}

impl JailWord {
    /// User and group of a machine of this name. Made-up ones are among those that systemd keeps for services without a user of their
    /// own (`DynamicUser=`).
    pub fn owner(self, machine: &str) -> (u32, u32) {
        match self {
            Self::User { uid, gid } => (uid, gid),
            Self::Auto => {
                // FNV-1a: what counts is that it never changes.
                let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
                let id = DYNAMIC_USERS.0 + machine.bytes().fold(0x811c_9dc5, mix) % DYNAMIC_USERS.1;
                (id, id)
            }
        }
    }
}
impl FromStr for JailWord {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        if s.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        // Root would need no jail to be anywhere, and the highest number means no change.
        let id = |text: &str| text.parse().ok().filter(|id| (1..u32::MAX).contains(id));
        let ids = s.split_once(':').and_then(|(uid, gid)| Some((id(uid)?, id(gid)?)));
        let (uid, gid) = ids.ok_or_else(|| {
            WordError(format!("{:?} is neither auto nor UID:GID, two numbers from 1 on", cut(s)))
        })?;
        Ok(Self::User { uid, gid })
    }
}
impl fmt::Display for JailWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::User { uid, gid } => write!(f, "{uid}:{gid}"),
        }
    }
}

/// A port of this host that leads to the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishWord {
    /// Where this host listens; on the loopback unless an address is given.
    pub listen: SocketAddr,
    /// The machine's port.
    pub port: u16,
    /// UDP instead of TCP.
    pub udp: bool,
}
impl FromStr for PublishWord {
    type Err = WordError;
    fn from_str(s: &str) -> Result<Self, WordError> {
        let bad = || {
            WordError(format!(
                "{:?} is no published port; write [ADDRESS:]PORT:PORT_OF_THE_MACHINE[/udp]",
                cut(s)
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
impl fmt::Display for PublishWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.listen, self.port, if self.udp { "/udp" } else { "" })
    }
}

/// As much of a word as an error quotes.
fn cut(word: &str) -> String {
    word.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn shares_are_of_what_may_be_used() {
        let cpus = |word: &str, usable| word.parse::<Cpus>().unwrap().of(usable);
        assert_eq!(
            (cpus("3", 2), cpus("50%", 8), cpus("1%", 8), cpus("100%", 6), cpus("30%", 2)),
            (3, 4, 1, 6, 1)
        );
        let memory = |word: &str| word.parse::<Memory>().unwrap().of(Bytes::gib(1));
        assert_eq!(["50%", "100%", "33%"].map(memory), [512, 1024, 337].map(Bytes::mib));
        for bad in ["0", "0%", "101%", "-1", "1.5", "", "two", "4294967296"] {
            assert!(bad.parse::<Cpus>().is_err(), "{bad}");
        }
    }

    #[test]
    fn words_are_what_they_look_like() {
        let disk = |word: &str| word.parse::<DiskWord>().map(|d| (d.path.display().to_string(), d.read_only));
        assert_eq!(disk("a:b.img"), Ok(("a:b.img".into(), false)));
        assert_eq!(disk("a.img:ro"), Ok(("a.img".into(), true)));
        assert!(disk(":ro").is_err() && disk("").is_err());
        let limited: DiskWord = "a.img:ro:bytes=1MiB/s:ops=5/s:async".parse().unwrap();
        assert_eq!(limited.to_string(), "a.img:ro:bytes=1MiB/s:ops=5/s:async");
        assert!(limited.is_async && limited.read_only && limited.limits.ops.unwrap().amount == 5);
        // A path that looks as if it had options is one with its mode.
        assert_eq!(disk("a:bytes=1:rw"), Ok(("a:bytes=1".into(), false)));
        for bad in ["a.img:byte=1", "a.img:bytes=x", "a.img:bytes=1:bytes=2", "a.img:async=1", "a.img:bytes"]
        {
            assert!(disk(bad).is_err(), "{bad}");
        }
        let nic = |word: &str| word.parse::<NicWord>().map(|nic| nic.kind);
        assert_eq!(nic("user"), Ok(NicKind::User));
        assert_eq!(nic("tap0/02:00:00:00:00:01"), Ok(NicKind::Tap("tap0".into())));
        assert_eq!(nic("switch:/run/s/02:00:00:00:00:01"), Ok(NicKind::Switch("/run/s".into())));
        assert_eq!(nic("switch:/run/s"), Ok(NicKind::Switch("/run/s".into())));
        let limited: NicWord = "tap0/02:00:00:00:00:01:tx=1MiB/s:mtu=1400".parse().unwrap();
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
        let publish = |word: &str| word.parse::<PublishWord>().map(|p| p.to_string());
        assert_eq!(publish("8080:80"), Ok("127.0.0.1:8080:80".into()));
        assert_eq!(publish("[::1]:53:53/udp"), Ok("[::1]:53:53/udp".into()));
        for bad in ["80", "0:80", "80:0", "x:80:80", "::80:80x", "8080:80/sctp"] {
            assert!(publish(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_jailed_machine_is_nobody_else() {
        let jail = |word: &str| word.parse::<JailWord>().map(|jail| jail.owner("web"));
        assert_eq!(jail("7:8"), Ok((7, 8)));
        let (uid, gid) = jail("auto").unwrap();
        assert!(uid == gid && (61_184..=65_519).contains(&uid));
        assert_ne!(JailWord::Auto.owner("web2").0, uid);
        for bad in ["", "0:0", "7", "root", "4294967295:1", "7:8:9"] {
            assert!(jail(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_no_machine_can_be_is_refused() {
        let refused = |yaml: &str| MachineFile::from_yaml("m", yaml).unwrap().check().unwrap_err().0;
        assert_eq!(refused("{}"), "image");
        assert_eq!(refused("{image: base, kernel: k}"), "image");
        assert_eq!(refused("{image: base, initrd: i}"), "initrd");
        assert_eq!(refused("{container: a.tar, kernel: k}"), "image");
        assert_eq!(refused("{kernel: k, command: [ls]}"), "command");
        assert_eq!(refused("{kernel: k, keep: f}"), "keep");
        assert_eq!(refused("{image: base, keep: f, keep_size: 1MiB}"), "keep_size");
        assert_eq!(refused("{image: base, nics: [tap0], publish: [\"80:80\"]}"), "publish");
        assert_eq!(refused("{image: base, nics: [user, user]}"), "nics");
        assert_eq!(refused("{image: base, publish: [\"80:80\", \"127.0.0.1:80:81\"]}"), "publish");
        assert!(MachineFile::from_yaml("m", "{kernel: k, cpus: 2, memory: 1GiB}").unwrap().check().is_ok());
    }

    proptest! {
        #[test]
        fn words_are_read_as_they_were_written(path in "[a-z/:.]{1,20}", read_only: bool, mac: [u8; 6], port in 1u16.., udp: bool, amount in 1u64..1 << 50) {
            let rate = Some(Rate { amount, period_ms: 100, burst: 7 });
            let limits = Limits { bytes: rate, ops: rate };
            let disk = DiskWord { path: path.clone().into(), read_only, limits, is_async: read_only, has_backing: !read_only };
            prop_assert_eq!(disk.to_string().parse(), Ok(disk));
            for kind in [NicKind::User, NicKind::Switch(path.into()), NicKind::Tap("tap7".into())] {
                let nic = NicWord { kind, mac: Some(MacAddress(mac)), mtu: Some(port.max(68)), rx: limits, tx: limits, address: None, has_metadata: read_only };
                prop_assert_eq!(nic.to_string().parse(), Ok(nic));
            }
            let published = PublishWord { listen: SocketAddr::new(Ipv4Addr::from([mac[0], mac[1], mac[2], mac[3]]).into(), port), port, udp };
            prop_assert_eq!(published.to_string().parse(), Ok(published));
        }

        #[test]
        fn any_word_is_answered(word in ".{0,60}") {
            let _ = (word.parse::<Cpus>(), word.parse::<DiskWord>(), word.parse::<NicWord>(), word.parse::<PublishWord>());
            let _ = (word.parse::<RngWord>(), word.parse::<JailWord>());
        }
    }
}
