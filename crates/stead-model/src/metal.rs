//! Bare machines: what the builder of their disks, their boot loader, their node and `stead serve` agree on.
//!
//! `docs/metal.md` has the layout of a disk. Everything here is a value or a pure function of one.

pub mod check;
pub mod cmdline;

use crate::{
    format::{self, Format, FormatError, Stored},
    manifest::Digest,
    names::{ImageName, MacAddress},
};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::{
    fmt::{self, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    str::FromStr,
};

/// One of the two places for an image on a disk: one runs, the other one takes the next image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Slot {
    /// The first.
    A,
    /// The second.
    B,
}

impl Slot {
    /// The other one.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }
    /// Its partition.
    pub fn part(self) -> Part {
        match self {
            Self::A => Part::A,
            Self::B => Part::B,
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

/// The partitions of a disk, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// GRUB for a BIOS.
    Bios,
    /// GRUB and its configuration: the EFI system partition.
    Esp,
    /// Which slot boots: a [`Choice`] in a file of a filesystem of its own.
    State,
    /// The node's spec, as on a virtual machine's spec drive.
    Spec,
    /// A [`Slot`].
    A,
    /// The other one.
    B,
    /// What the node keeps. Made by the node, in the room after the others.
    Data,
}

impl Part {
    /// Its number in the partition table, from 1.
    pub fn number(self) -> u32 {
        self as u32 + 1
    }
    /// Its name in the partition table.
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

/// Where a bare machine finds its image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Carrier {
    /// On the disk with this identifier: the 32 hexadecimal digits of [`Disk`](Self::Disk) are its bytes in the partition table.
    Disk {
        /// The slot that the boot loader chose.
        slot: Slot,
        /// The disk.
        id: String,
    },
    /// On the only medium that has one: a CD, or a USB stick with the same bytes.
    Medium,
    /// In the initrd: it came over the network.
    Memory,
}

impl Carrier {
    /// Argument of the kernel that says it.
    const ARGUMENT: &str = "stead.image=";

    /// That argument.
    pub fn argument(&self) -> String {
        format!("{}{self}", Self::ARGUMENT)
    }

    /// What a kernel's command line says; `None` on virtual machines, whose image is on drives.
    ///
    /// # Errors
    /// It says something else: a fragment.
    pub fn of(command_line: &str) -> Option<Result<Self, String>> {
        let mut words = command_line.split_ascii_whitespace();
        let word = words.find_map(|word| word.strip_prefix(Self::ARGUMENT))?;
        Some(
            Self::parse(word)
                .ok_or_else(|| format!("{}{word:?} does not say where an image is", Self::ARGUMENT)),
        )
    }

    fn parse(word: &str) -> Option<Self> {
        match word {
            "medium" => return Some(Self::Medium),
            "memory" => return Some(Self::Memory),
            _ => {}
        }
        let (slot, id) = word.strip_prefix("disk:")?.split_once(':')?;
        let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        Some(Self::Disk { slot: slot.parse().ok()?, id: is_id.then(|| id.to_owned())? })
    }
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { slot, id } => write!(f, "disk:{slot}:{id}"),
            Self::Medium => f.write_str("medium"),
            Self::Memory => f.write_str("memory"),
        }
    }
}

/// What is in a slot, on a medium or in the initrd: the file [`Contents::FILE`] beside `kernel`, `initrd`, `boot.cfg` and the layers,
/// which are called as the drives of virtual machines are ([`crate::node::VmBoot::layer_serial`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contents {
    /// Version of this format: 1.
    pub schema: u32,
    /// The image's name.
    pub name: ImageName,
    /// Digest of its manifest.
    pub image: Digest,
    /// How many layers there are.
    pub layers: u32,
}

impl Contents {
    /// Its name.
    pub const FILE: &str = "image.json";
    /// The folder on a medium that everything is in.
    pub const FOLDER: &str = "stead";
    /// Name of a node's spec beside it, on a medium and in the initrd: a tar with `node.json`.
    pub const SPEC: &str = "spec.tar";

    /// Reads it.
    ///
    /// # Errors
    /// It is invalid, has no layers, or was written by a newer Stead.
    pub fn from_json(json: &str) -> Result<Self, FormatError> {
        let contents: Self = format::decode(json.as_bytes())?;
        if contents.layers == 0 {
            return Err(FormatError::Invalid { format: Self::FILE, detail: "it lists no layers".to_owned() });
        }
        Ok(contents)
    }
}

impl Stored for Contents {
    const FORMAT: Format = Format::with_field("description of a bare-metal image");
}

/// Which slot boots. It is an environment block of GRUB's: GRUB reads it, and takes back `once` before it tries that slot.
///
/// | state | boots next |
/// |---|---|
/// | `good: a` | a |
/// | `good: a, once: b` | b, and then a again, unless b has become `good` |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The slot that was well last.
    pub good: Slot,
    /// The slot that is tried at the next boot, once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<Slot>,
}

impl Choice {
    /// Size of the block, in bytes: GRUB's own tools make no other.
    pub const BYTES: usize = 1024;
    /// Name of the file that is the block.
    pub const FILE: &str = "state";
    /// Beginning of every block (`grub/lib/envblk.h`).
    const SIGNATURE: &str = "# GRUB Environment Block\n";

    /// The block.
    pub fn to_block(self) -> [u8; Self::BYTES] {
        let mut text = format!("{}good={}\n", Self::SIGNATURE, self.good);
        let once = self.once.map(|slot| slot.to_string()).unwrap_or_default();
        let _ = writeln!(text, "once={once}");
        let mut block = [b'#'; Self::BYTES];
        block[..text.len()].copy_from_slice(text.as_bytes());
        block
    }

    /// Reads a block. `None` if it is another one, or does not name a good slot.
    pub fn from_block(block: &[u8]) -> Option<Self> {
        let text = block.get(..Self::BYTES)?.strip_prefix(Self::SIGNATURE.as_bytes())?;
        let value = |name: &str| {
            let mut lines = text.split(|byte| *byte == b'\n');
            lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
        };
        let slot = |name: &str| std::str::from_utf8(value(name)?).ok()?.parse::<Slot>().ok();
        Some(Self { good: slot("good")?, once: slot("once") })
    }

    /// Where the block is in the filesystem that holds it: at the beginning of a sector.
    pub fn find(filesystem: &[u8]) -> Option<usize> {
        (0..filesystem.len())
            .step_by(512)
            .find(|at| filesystem[*at..].starts_with(Self::SIGNATURE.as_bytes()))
    }

    /// After a new image was written to the slot that does not run.
    ///
    /// # Errors
    /// The running slot is itself being tried: a fragment.
    pub fn try_other(self, running: Slot) -> Result<Self, &'static str> {
        match self.good == running {
            true => Ok(Self { good: running, once: Some(running.other()) }),
            false => Err("the image that runs is being tried itself: wait until the node is well"),
        }
    }

    /// Once the running slot is well.
    #[must_use]
    pub fn settle(running: Slot) -> Self {
        Self { good: running, once: None }
    }
}

/// What a node on a disk says about its slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotStatus {
    /// The slot that runs.
    pub running: Slot,
    /// The choice as it is on the disk.
    pub choice: Choice,
    /// What the running slot has, if the node could read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<Contents>,
}

impl SlotStatus {
    /// Whether the running slot is only being tried.
    pub fn is_trial(&self) -> bool {
        self.choice.good != self.running
    }
}

/// The address by which the firmware loaded the node, so that the node can ask for its spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The interface.
    pub mac: MacAddress,
    /// Its address.
    pub address: IpNet,
    /// The way to other networks, if there is one.
    pub gateway: Option<IpAddr>,
}

impl Lease {
    /// Argument of the kernel that says it.
    const ARGUMENT: &str = "stead.lease=";
    /// That argument in a script of iPXE's, which fills in what it knows.
    pub const FOR_IPXE: &str = "stead.lease=${mac},${ip},${netmask},${gateway}";

    /// What a kernel's command line says, if it does.
    pub fn of(command_line: &str) -> Option<Self> {
        let mut words = command_line.split_ascii_whitespace();
        let word = words.find_map(|word| word.strip_prefix(Self::ARGUMENT))?;
        let mut parts = word.split(',');
        let mac = parts.next()?.parse().ok()?;
        let (address, mask): (Ipv4Addr, Ipv4Addr) =
            (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let gateway = parts.next().and_then(|gateway| gateway.parse().ok());
        Some(Self { mac, address: Ipv4Net::with_netmask(address, mask).ok()?.into(), gateway })
    }
}

/// What a machine needs to ask for its spec: the file [`Ticket::FILE`] in the initrd that it got over the network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    /// Where to ask, by HTTPS.
    pub server: SocketAddr,
    /// The authority that signed the server's certificate, PEM.
    pub ca_pem: String,
    /// The server's time, in seconds since 1970: a new machine's clock may be wrong.
    pub time_s: u64,
    /// Whose spec it is.
    pub mac: MacAddress,
    /// Digest of the spec. Who kept that one does not ask.
    pub spec: Digest,
    /// Works once. A secret.
    pub token: String,
}

impl Ticket {
    /// Its name in the initrd.
    pub const FILE: &str = "ticket.json";
    /// Name in the server's certificate.
    pub const SERVER: &str = "stead-serve";
    /// Path of the request: a POST of a [`Claim`].
    pub const PATH: &str = "/claim";
    /// Request header with a random secret of the node. A claim with the same secret may be repeated if the reply was lost.
    pub const RETRY_HEADER: &str = "stead-claim-secret";
}

impl Stored for Ticket {
    const FORMAT: Format = Format::implicit("boot ticket");
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("server", &self.server).field("mac", &self.mac).finish_non_exhaustive()
    }
}

/// The request for a node spec; the answer is the spec, as JSON.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    /// Whose.
    pub mac: MacAddress,
    /// The ticket's.
    pub token: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ID: &str = "00112233445566778899aabbccddeeff";

    #[test]
    fn a_carrier_is_read_as_it_was_written() {
        for carrier in [
            Carrier::Disk { slot: Slot::B, id: ID.into() },
            Carrier::Disk { slot: Slot::A, id: ID.into() },
            Carrier::Medium,
            Carrier::Memory,
        ] {
            let line = format!("quiet {} console=tty0", carrier.argument());
            assert_eq!(Carrier::of(&line), Some(Ok(carrier)));
        }
        assert_eq!(Carrier::of("quiet root=/dev/sda1"), None);
        for word in ["", "disk", "disk:c:00112233445566778899aabbccddeeff", "disk:a:0011", "tape"] {
            assert!(Carrier::of(&format!("stead.image={word}")).unwrap().is_err(), "{word}");
        }
    }

    #[test]
    fn parts_are_numbered_in_their_order() {
        assert_eq!([Part::Bios, Part::State, Part::A, Part::Data].map(Part::number), [1, 3, 5, 7]);
        assert_eq!(Slot::B.part().label(), "stead-b");
    }

    #[test]
    fn an_image_is_tried_once() {
        let choice = Choice::settle(Slot::A);
        let trial = choice.try_other(Slot::A).unwrap();
        assert_eq!(trial, Choice { good: Slot::A, once: Some(Slot::B) });
        // GRUB has taken `once` back, and b runs.
        let running = Choice { once: None, ..trial };
        assert!(running.try_other(Slot::B).unwrap_err().contains("being tried"));
        assert_eq!(Choice::settle(Slot::B), Choice { good: Slot::B, once: None });
    }

    #[test]
    fn a_block_is_as_grub_writes_it() {
        let block = Choice { good: Slot::A, once: Some(Slot::B) }.to_block();
        let text = String::from_utf8_lossy(&block).into_owned();
        assert!(text.starts_with("# GRUB Environment Block\ngood=a\nonce=b\n###"), "{text}");
        // After `set once=; save_env once`, and after its removal.
        for once in ["once=\n", ""] {
            let mut grubs = format!("# GRUB Environment Block\ngood=b\n{once}").into_bytes();
            grubs.resize(Choice::BYTES, b'#');
            assert_eq!(Choice::from_block(&grubs), Some(Choice::settle(Slot::B)));
        }
        let mut filesystem = vec![0; 4096];
        filesystem[1536..2560].copy_from_slice(&block);
        assert_eq!(Choice::find(&filesystem), Some(1536));
        assert_eq!(Choice::find(&filesystem[..1024]), None);
    }

    #[test]
    fn a_lease_is_what_ipxe_knew() {
        let line = "stead.lease=52:54:00:12:34:56,10.0.2.15,255.255.255.0,10.0.2.2 x";
        let lease = Lease::of(line).unwrap();
        assert_eq!(lease.address.to_string(), "10.0.2.15/24");
        assert_eq!(lease.gateway, Some([10, 0, 2, 2].into()));
        assert_eq!(
            Lease::of("stead.lease=52:54:00:12:34:56,10.0.2.15,255.255.255.0,").unwrap().gateway,
            None
        );
        assert_eq!(Lease::of("stead.lease=${mac},${ip},${netmask},${gateway}"), None);
    }

    #[test]
    fn a_token_stays_out_of_debug() {
        let ticket = Ticket {
            server: "10.0.0.1:1".parse().unwrap(),
            ca_pem: String::new(),
            time_s: 0,
            mac: MacAddress([2; 6]),
            spec: Digest::from_bytes(&[0; 32]),
            token: "SECRET".into(),
        };
        assert!(!format!("{ticket:?}").contains("SECRET"));
    }

    proptest! {
        #[test]
        fn any_text_is_answered(text in ".{0,80}", block in proptest::collection::vec(any::<u8>(), 0..1100)) {
            let _ = Carrier::of(&format!("stead.image={text}"));
            let _ = Lease::of(&format!("stead.lease={text}"));
            let _ = Contents::from_json(&text);
            let _ = (Choice::from_block(&block), Choice::find(&block));
        }
        #[test]
        fn every_choice_survives_its_block(good: bool, once: Option<bool>) {
            let slot = |b| if b { Slot::B } else { Slot::A };
            let choice = Choice { good: slot(good), once: once.map(slot) };
            prop_assert_eq!(Choice::from_block(&choice.to_block()), Some(choice));
        }
    }
}
