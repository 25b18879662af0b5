//! Formats shared by the bare-metal disk builder, the boot loader, the node and `stead cluster serve`.
//!
//! `docs/reference/bare-metal.md` describes the disk layout. This module contains only values and pure functions.

pub mod check;
pub mod cmdline;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    str::FromStr,
    time::Duration,
};
use stead_core::{
    Digest, ParseError,
    format::{self, Format, FormatError, Stored},
    names::{ImageName, MacAddress},
};

/// One of a disk's two A/B image slots. One slot is running while the other receives the next image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Slot {
    A,
    B,
}

impl Slot {
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }
    pub fn partition(self) -> Partition {
        match self {
            Self::A => Partition::A,
            Self::B => Partition::B,
        }
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::A => "a",
            Self::B => "b",
        })
    }
}

impl FromStr for Slot {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "a" => Ok(Self::A),
            "b" => Ok(Self::B),
            _ => Err(()),
        }
    }
}

/// The partitions of a node's disk, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Partition {
    /// The BIOS boot partition, which holds GRUB.
    Bios,
    /// The EFI system partition, which holds GRUB and its configuration.
    Esp,
    /// A small filesystem that holds the [`BootChoice`].
    State,
    /// The node spec, in the same format as a VM's spec drive.
    Spec,
    /// Image slot A.
    A,
    /// Image slot B.
    B,
    /// The node's persistent data. The node creates this partition in the remaining space.
    Data,
}

impl Partition {
    /// Returns the partition number, starting at 1.
    pub fn number(self) -> u32 {
        self as u32 + 1
    }
    /// Returns the GPT partition name.
    pub fn label(self) -> &'static str {
        match self {
            Self::Bios => "stead-bios",
            Self::Esp => "stead-esp",
            Self::State => "stead-state",
            Self::Spec => "stead-spec",
            Self::A => "stead-a",
            Self::B => "stead-b",
            Self::Data => "stead-data",
        }
    }
}

/// Where a bare-metal node finds its image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageLocation {
    /// In a slot on an installed disk.
    Disk {
        /// The slot that the boot loader selected.
        slot: Slot,
        /// The disk's GPT GUID, as 32 hexadecimal digits in on-disk byte order.
        id: String,
    },
    /// On the only removable medium that has an image: a CD, or a USB stick written from the same ISO.
    Medium,
    /// In the initrd, after a network boot.
    Memory,
}

impl ImageLocation {
    /// The kernel argument that specifies the location.
    const ARGUMENT: &str = "stead.image=";

    /// Formats the location as a kernel argument.
    pub fn argument(&self) -> String {
        format!("{}{self}", Self::ARGUMENT)
    }

    /// Reads the location from a kernel command line. Returns `None` on virtual machines, which have no such argument,
    /// and an error message if the argument is malformed.
    pub fn from_cmdline(command_line: &str) -> Option<Result<Self, ParseError>> {
        let mut arguments = command_line.split_ascii_whitespace();
        let value = arguments.find_map(|value| value.strip_prefix(Self::ARGUMENT))?;
        Some(
            Self::parse(value).ok_or_else(|| {
                ParseError(format!("{}{value:?} is not a valid image location", Self::ARGUMENT))
            }),
        )
    }

    fn parse(value: &str) -> Option<Self> {
        match value {
            "medium" => return Some(Self::Medium),
            "memory" => return Some(Self::Memory),
            _ => {}
        }
        let (slot, id) = value.strip_prefix("disk:")?.split_once(':')?;
        let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        Some(Self::Disk { slot: slot.parse().ok()?, id: is_id.then(|| id.to_owned())? })
    }
}

impl fmt::Display for ImageLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { slot, id } => write!(f, "disk:{slot}:{id}"),
            Self::Medium => f.write_str("medium"),
            Self::Memory => f.write_str("memory"),
        }
    }
}

/// Describes the image in a slot, on a medium or in an initrd.
///
/// It is stored as [`Self::FILE`] next to `kernel`, `initrd`, `boot.cfg` and the layers. The layers are named like VM
/// drives ([`crate::node::VmBoot::layer_serial`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageContents {
    /// The format version, currently 1.
    pub schema: u32,
    pub name: ImageName,
    /// The digest of the image manifest.
    pub image: Digest,
    /// The number of layers.
    pub layers: u32,
}

impl ImageContents {
    pub const FILE: &str = "image.json";
    /// The directory on a medium that contains the image files.
    pub const DIR: &str = "stead";
    /// The name of the tar archive that contains `node.json`. On a medium or in the initrd, it is stored next to
    /// [`Self::FILE`].
    pub const SPEC: &str = "spec.tar";

    /// Parses the file. Fails if it is invalid, lists no layers or was written by a newer release.
    pub fn from_json(json: &str) -> Result<Self, FormatError> {
        let contents: Self = format::decode(json.as_bytes())?;
        if contents.layers == 0 {
            return Err(FormatError::Invalid { format: Self::FILE, detail: "it lists no layers".to_owned() });
        }
        Ok(contents)
    }
}

impl Stored for ImageContents {
    const FORMAT: Format = Format::with_field("bare-metal image description");
}

/// Selects the slot to boot. The choice is stored as a GRUB environment block. GRUB clears `once` before it boots the
/// slot that `once` names.
///
/// | State | Next boot |
/// |---|---|
/// | `good: a` | a |
/// | `good: a, once: b` | b; after that a again, unless b has been marked `good` |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootChoice {
    /// The last slot that was marked good.
    pub good: Slot,
    /// The slot to try on the next boot only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<Slot>,
}

impl BootChoice {
    /// The block size in bytes. GRUB's tools always use this size.
    pub const BYTES: usize = 1024;
    /// The name of the file that holds the block.
    pub const FILE: &str = "state";
    /// The signature at the start of every block (`grub/lib/envblk.h`).
    const SIGNATURE: &str = "# GRUB Environment Block\n";

    /// Serializes the choice as a GRUB environment block.
    pub fn to_block(self) -> [u8; Self::BYTES] {
        let mut text = format!("{}good={}\n", Self::SIGNATURE, self.good);
        let once = self.once.map(|slot| slot.to_string()).unwrap_or_default();
        let _ = writeln!(text, "once={once}");
        let mut block = [b'#'; Self::BYTES];
        block[..text.len()].copy_from_slice(text.as_bytes());
        block
    }

    /// Parses a GRUB environment block. Returns `None` if the block is invalid or has no `good` slot.
    pub fn from_block(block: &[u8]) -> Option<Self> {
        let text = block.get(..Self::BYTES)?.strip_prefix(Self::SIGNATURE.as_bytes())?;
        let value = |name: &str| {
            let mut lines = text.split(|byte| *byte == b'\n');
            lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
        };
        let slot = |name: &str| std::str::from_utf8(value(name)?).ok()?.parse::<Slot>().ok();
        Some(Self { good: slot("good")?, once: slot("once") })
    }

    /// Returns the offset of the block in a filesystem image. The block always starts at a sector boundary.
    pub fn find(filesystem: &[u8]) -> Option<usize> {
        (0..filesystem.len())
            .step_by(512)
            .find(|at| filesystem[*at..].starts_with(Self::SIGNATURE.as_bytes()))
    }

    /// Schedules one trial boot of the inactive slot, after a new image has been written to it.
    pub fn try_other(self, running: Slot) -> Result<Self, SlotOnTrial> {
        match self.good == running {
            true => Ok(Self { good: running, once: Some(running.other()) }),
            false => Err(SlotOnTrial),
        }
    }

    /// Returns the choice that marks the running slot as good.
    #[must_use]
    pub fn mark_good(running: Slot) -> Self {
        Self { good: running, once: None }
    }
}

/// A new image cannot be installed, because the running image is in a trial boot and is not marked good yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the running image is still being tried and is not marked good yet; wait until the node is healthy")]
pub struct SlotOnTrial;

/// The A/B slot status that an installed node reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotStatus {
    pub running: Slot,
    /// The boot choice that is stored on the disk.
    pub choice: BootChoice,
    /// The image in the running slot, if the node could read its description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<ImageContents>,
}

impl SlotStatus {
    /// Returns whether the running slot is on trial and not yet marked good.
    pub fn is_trial(&self) -> bool {
        self.choice.good != self.running
    }
}

/// The DHCP lease that the firmware used for a network boot. The node reuses it to fetch its spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The MAC address of the boot interface.
    pub mac: MacAddress,
    pub address: IpNet,
    pub gateway: Option<IpAddr>,
}

impl Lease {
    /// The kernel argument that carries the lease.
    const ARGUMENT: &str = "stead.lease=";
    /// The kernel argument for an iPXE script, with variables that iPXE expands.
    pub const FOR_IPXE: &str = "stead.lease=${mac},${ip},${netmask},${gateway}";

    /// Reads the lease from a kernel command line.
    pub fn from_cmdline(command_line: &str) -> Option<Self> {
        let mut arguments = command_line.split_ascii_whitespace();
        let value = arguments.find_map(|value| value.strip_prefix(Self::ARGUMENT))?;
        let mut parts = value.split(',');
        let mac = parts.next()?.parse().ok()?;
        let (address, mask): (Ipv4Addr, Ipv4Addr) =
            (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let gateway = parts.next().and_then(|gateway| gateway.parse().ok());
        Some(Self { mac, address: Ipv4Net::with_netmask(address, mask).ok()?.into(), gateway })
    }
}

/// The credentials that a network-booted machine uses to fetch its spec. They are stored as [`Ticket::FILE`] in its
/// initrd.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    /// The address of the HTTPS server.
    pub server: SocketAddr,
    /// The CA that signed the server's certificate.
    pub ca_pem: String,
    /// The server's Unix time, because a new machine's clock may be wrong.
    pub time_s: u64,
    /// The MAC address that identifies the machine.
    pub mac: MacAddress,
    /// The digest of the spec. A node that already has this spec does not fetch it again.
    pub spec: Digest,
    /// The secret one-time token.
    pub token: String,
    /// The number of overlays that the initrd lacks, and that the node fetches from [`Self::OVERLAY_PATH`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub overlays: usize,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

impl Ticket {
    /// The file name in the initrd.
    pub const FILE: &str = "ticket.json";
    /// How long a ticket is valid. A slow machine needs minutes to load an image.
    pub const LIFETIME: Duration = Duration::from_secs(1800);
    /// The name in the server's certificate.
    pub const SERVER: &str = "stead-serve";
    /// The URL path to which the node POSTs its [`Claim`].
    pub const PATH: &str = "/claim";
    /// The request header that carries a random secret chosen by the node. If the response is lost, the node can repeat
    /// the claim with the same secret.
    pub const RETRY_HEADER: &str = "stead-claim-secret";
    /// The URL path from which the node GETs an overlay, as `/overlay/MAC/INDEX`. The lowest overlay has the index 0.
    pub const OVERLAY_PATH: &str = "/overlay";
    /// The request header with which the node proves that it has its key. It is sent only over TLS, once for each spec
    /// that the node has, and contains the hexadecimal SHA-256 digest of [`Self::proof_input`].
    pub const PROOF_HEADER: &str = "stead-key-proof";

    /// Returns the secret text from which a proof is computed, or `None` if the spec has no key. The spec may be of any
    /// version.
    pub fn proof_input(spec_json: &str) -> Option<String> {
        let spec: serde_json::Value = serde_json::from_str(spec_json).ok()?;
        Some(format!("{}\n{}", Self::PROOF_HEADER, spec["agent"]["key_pem"].as_str()?))
    }
}

impl Stored for Ticket {
    const FORMAT: Format = Format::implicit("boot ticket");
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("server", &self.server).field("mac", &self.mac).finish_non_exhaustive()
    }
}

/// A request for a node spec. The response is the spec as JSON.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    /// The MAC address that identifies the machine.
    pub mac: MacAddress,
    /// The token from the [`Ticket`].
    pub token: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ID: &str = "00112233445566778899aabbccddeeff";

    #[test]
    fn image_location_round_trips() {
        for location in [
            ImageLocation::Disk { slot: Slot::B, id: ID.into() },
            ImageLocation::Disk { slot: Slot::A, id: ID.into() },
            ImageLocation::Medium,
            ImageLocation::Memory,
        ] {
            let line = format!("quiet {} console=tty0", location.argument());
            assert_eq!(ImageLocation::from_cmdline(&line), Some(Ok(location)));
        }
        assert_eq!(ImageLocation::from_cmdline("quiet root=/dev/sda1"), None);
        for value in ["", "disk", "disk:c:00112233445566778899aabbccddeeff", "disk:a:0011", "tape"] {
            assert!(
                ImageLocation::from_cmdline(&format!("stead.image={value}")).unwrap().is_err(),
                "{value}"
            );
        }
    }

    #[test]
    fn partitions_are_numbered_in_order() {
        assert_eq!(
            [Partition::Bios, Partition::State, Partition::A, Partition::Data].map(Partition::number),
            [1, 3, 5, 7]
        );
        assert_eq!(Slot::B.partition().label(), "stead-b");
    }

    #[test]
    fn new_image_is_tried_once() {
        let choice = BootChoice::mark_good(Slot::A);
        let trial = choice.try_other(Slot::A).unwrap();
        assert_eq!(trial, BootChoice { good: Slot::A, once: Some(Slot::B) });
        // GRUB has cleared `once`, and slot b is running.
        let running = BootChoice { once: None, ..trial };
        assert_eq!(running.try_other(Slot::B), Err(SlotOnTrial));
        assert_eq!(BootChoice::mark_good(Slot::B), BootChoice { good: Slot::B, once: None });
    }

    #[test]
    fn block_matches_the_grub_format() {
        let block = BootChoice { good: Slot::A, once: Some(Slot::B) }.to_block();
        let text = String::from_utf8_lossy(&block).into_owned();
        assert!(text.starts_with("# GRUB Environment Block\ngood=a\nonce=b\n###"), "{text}");
        // Test both forms of a cleared `once`: empty, as after `set once=; save_env once`, and removed.
        for once in ["once=\n", ""] {
            let mut grubs = format!("# GRUB Environment Block\ngood=b\n{once}").into_bytes();
            grubs.resize(BootChoice::BYTES, b'#');
            assert_eq!(BootChoice::from_block(&grubs), Some(BootChoice::mark_good(Slot::B)));
        }
        let mut filesystem = vec![0; 4096];
        filesystem[1536..2560].copy_from_slice(&block);
        assert_eq!(BootChoice::find(&filesystem), Some(1536));
        assert_eq!(BootChoice::find(&filesystem[..1024]), None);
    }

    #[test]
    fn parses_the_lease_from_ipxe() {
        let line = "stead.lease=52:54:00:12:34:56,10.0.2.15,255.255.255.0,10.0.2.2 x";
        let lease = Lease::from_cmdline(line).unwrap();
        assert_eq!(lease.address.to_string(), "10.0.2.15/24");
        assert_eq!(lease.gateway, Some([10, 0, 2, 2].into()));
        assert_eq!(
            Lease::from_cmdline("stead.lease=52:54:00:12:34:56,10.0.2.15,255.255.255.0,").unwrap().gateway,
            None
        );
        assert_eq!(Lease::from_cmdline("stead.lease=${mac},${ip},${netmask},${gateway}"), None);
    }

    #[test]
    fn debug_output_omits_the_token() {
        let ticket = Ticket {
            server: "10.0.0.1:1".parse().unwrap(),
            ca_pem: String::new(),
            time_s: 0,
            mac: MacAddress([2; 6]),
            spec: Digest::from_bytes(&[0; 32]),
            token: "SECRET".into(),
            overlays: 0,
        };
        assert!(!format!("{ticket:?}").contains("SECRET"));
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in ".{0,80}", block in proptest::collection::vec(any::<u8>(), 0..1100)) {
            let _ = ImageLocation::from_cmdline(&format!("stead.image={text}"));
            let _ = Lease::from_cmdline(&format!("stead.lease={text}"));
            let _ = ImageContents::from_json(&text);
            let _ = (BootChoice::from_block(&block), BootChoice::find(&block));
        }
        #[test]
        fn boot_choice_round_trips(good: bool, once: Option<bool>) {
            let slot = |b| if b { Slot::B } else { Slot::A };
            let choice = BootChoice { good: slot(good), once: once.map(slot) };
            prop_assert_eq!(BootChoice::from_block(&choice.to_block()), Some(choice));
        }
    }
}
