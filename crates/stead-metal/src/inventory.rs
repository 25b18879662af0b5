//! The inventory of known machines, and the rules for handing each machine its node spec exactly once.
//!
//! A machine receives a ticket along with its kernel, and presents the ticket to claim its spec. Tickets are sent over
//! plain HTTP, so like MAC addresses they are not secret. Each ticket and each spec can therefore be used only once: a
//! second claim is rejected and reported to the operator. A machine stores its spec on its data disk, so it does not
//! need to claim the spec again. From then on it authenticates with the key in its spec, to get its overlays and any
//! changed spec.
//!
//! This module's only side effect is writing the file that records delivered specs. The current time and random values
//! are passed in as arguments.

use crate::{ImageFiles, ServeError, image::Part};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Instant,
};
use stead_core::{
    Digest, MacAddress,
    format::{Format, Stored},
    text::MAX_TEXT_BYTES,
};
use stead_files::Durability;
use stead_image::boot_media::{join_arguments, spec_arguments};
use stead_spec::metal::{Claim, Ticket, check, cmdline::InstallState};

/// A machine and the node it boots as.
#[derive(Clone, PartialEq, Eq)]
pub struct Machine {
    /// MAC address of the boot interface.
    pub mac: MacAddress,
    pub node: String,
    /// The node spec as JSON. It contains private keys.
    pub spec: String,
    /// Machine-specific kernel arguments.
    pub arguments: String,
    /// A kernel argument by which the caller can later recognise what the machine has booted. May be empty.
    pub label: String,
    pub image: ImageFiles,
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").field("mac", &self.mac).field("node", &self.node).finish_non_exhaustive()
    }
}

impl Machine {
    fn digest(&self) -> Digest {
        digest(&self.spec)
    }

    /// Returns the digest of the machine's proof of its key, or `None` if its spec has no key.
    fn verifier(&self) -> Option<Digest> {
        Some(digest(digest(&Ticket::proof_input(&self.spec)?).hex()))
    }

    /// Checks that the machine can fetch its overlays.
    pub(crate) fn check_overlays(&self) -> Result<(), ServeError> {
        if !self.image.overlays.is_empty() && self.verifier().is_none() {
            return Err(ServeError::NoKey(self.node.clone()));
        }
        Ok(())
    }
}

fn digest(text: &str) -> Digest {
    Digest::from_bytes(&Sha256::digest(text).into())
}

/// The persistent record of deliveries. For each machine, it holds the digest of the spec that was delivered last.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Delivered {
    given: BTreeMap<MacAddress, Digest>,
    /// The verifier of the key in that spec, with which the machine claims a spec that has another key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    verifiers: BTreeMap<MacAddress, Digest>,
}

impl Stored for Delivered {
    const FORMAT: Format = Format::new("record of delivered specs");
}

/// An issued ticket. Only the token's hash is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Issued {
    token: [u8; 32],
    /// The machine's image when the ticket was issued, so that its kernel and its initrd always match.
    image: ImageFiles,
    until: Instant,
}

/// A claim for a spec that was granted. The client may repeat the same claim, because the response can be lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Granted {
    /// Hash of the client's secret, which is only ever sent over TLS.
    secret: [u8; 32],
    until: Instant,
}

/// Why a request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("unknown machine")]
    UnknownMachine,
    /// The token is wrong, already used, or expired.
    #[error("the ticket is invalid or has already been used; reboot the machine")]
    InvalidTicket,
    #[error(
        "this spec has already been delivered, but the machine did not find it on its data disk; check \
         that disk. If the disk was replaced, run `stead cluster serve --reissue MAC` to deliver the spec again and \
         let the machine format a blank disk"
    )]
    AlreadyDelivered,
    #[error(
        "the request does not prove that it comes from this machine, which has a key on its data disk; check that \
         disk. If the disk was replaced, run `stead cluster serve --reissue MAC`"
    )]
    NoProof,
    #[error("the machine has no such overlay; reboot it")]
    NoOverlay,
}

/// The known machines, their tickets, and the specs delivered so far.
#[derive(Debug)]
pub struct Inventory {
    machines: BTreeMap<MacAddress, Machine>,
    tickets: BTreeMap<MacAddress, Issued>,
    /// The image of each machine's last ticket, which outlasts the ticket.
    booting: BTreeMap<MacAddress, ImageFiles>,
    granted: BTreeMap<MacAddress, Granted>,
    delivered: Delivered,
    /// The machines whose delivery records [`Inventory::commit`] deletes, so that they count as new again.
    reissue: BTreeSet<MacAddress>,
    file: PathBuf,
    /// Whether specs may be delivered repeatedly.
    is_open: bool,
}

impl Inventory {
    /// Loads the inventory. `file` records which specs have been delivered. Each machine in `reissue` may claim its
    /// spec one more time, even if the spec was already delivered. If `is_open` is set, every machine may claim its
    /// spec any number of times.
    ///
    /// # Errors
    /// Fails if two machines share a MAC address or the file is damaged.
    pub fn open(
        machines: Vec<Machine>,
        file: &Path,
        reissue: &[MacAddress],
        is_open: bool,
    ) -> Result<Self, ServeError> {
        let read = |source| ServeError::File { what: "read", path: file.to_owned(), source };
        let given: Delivered = stead_files::read_json(file).map_err(read)?.unwrap_or_default();
        let known = by_mac(machines)?;
        for mac in reissue {
            if !known.contains_key(mac) {
                return Err(ServeError::UnknownMac(*mac));
            }
        }
        Ok(Self {
            machines: known,
            tickets: BTreeMap::new(),
            booting: BTreeMap::new(),
            granted: BTreeMap::new(),
            delivered: given,
            reissue: reissue.iter().copied().collect(),
            file: file.to_owned(),
            is_open,
        })
    }

    /// Deletes the delivery records of the machines in `reissue`, so that they count as new again, and saves the file.
    /// Call this once the server is ready.
    pub fn commit(&mut self) -> Result<(), ServeError> {
        let reissue = std::mem::take(&mut self.reissue);
        self.delivered.given.retain(|mac, _| !reissue.contains(mac));
        self.delivered.verifiers.retain(|mac, _| !reissue.contains(mac));
        // Earlier releases recorded no verifiers. The machine needs one as soon as a renewal changes its key.
        for machine in
            self.machines.values().filter(|machine| self.delivered.given.contains_key(&machine.mac))
        {
            if let Some(verifier) = machine.verifier() {
                self.delivered.verifiers.entry(machine.mac).or_insert(verifier);
            }
        }
        self.save()
    }

    /// Deletes the delivery records of retired machines. Their keys then prove nothing, and they count as new if they are
    /// added again.
    pub fn forget(&mut self, retired: &BTreeSet<MacAddress>) -> Result<(), ServeError> {
        if !retired.iter().any(|mac| self.delivered.given.contains_key(mac)) {
            return Ok(());
        }
        self.delivered.given.retain(|mac, _| !retired.contains(mac));
        self.delivered.verifiers.retain(|mac, _| !retired.contains(mac));
        self.save()
    }

    /// Returns a machine's kernel arguments: its label, whether a spec has ever been delivered to it, its own
    /// arguments, and `common`.
    pub fn arguments(&self, machine: &Machine, common: &str) -> String {
        let history = if self.delivered.given.contains_key(&machine.mac) {
            InstallState::Existing
        } else {
            InstallState::New
        };
        join_arguments(&[&machine.label, &history.argument(), &machine.arguments, common])
    }

    fn save(&self) -> Result<(), ServeError> {
        let write = |source| ServeError::File { what: "write", path: self.file.clone(), source };
        stead_files::write_json(&self.file, &self.delivered, Durability::Durable).map_err(write)
    }

    pub fn machine(&self, mac: MacAddress) -> Option<&Machine> {
        self.machines.get(&mac)
    }

    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.machines.values()
    }

    /// Replaces the known machines. A machine whose spec has changed may claim the new spec once.
    pub fn replace(&mut self, machines: Vec<Machine>) -> Result<(), ServeError> {
        self.machines = by_mac(machines)?;
        Ok(())
    }

    /// Issues a ticket with this token, invalidating the machine's previous ticket.
    pub fn issue(&mut self, mac: MacAddress, token: &str, now: Instant) {
        let Some(image) = self.machine(mac).map(|machine| machine.image.clone()) else { return };
        self.booting.insert(mac, image.clone());
        self.tickets.insert(mac, Issued { token: hash(token), image, until: now + Ticket::LIFETIME });
    }

    /// Returns the image that a ticket grants, or `None` if the ticket is not valid.
    pub fn image(&self, mac: MacAddress, token: &str, now: Instant) -> Option<ImageFiles> {
        self.ticket(mac, token, now).and(self.tickets.get(&mac)).map(|issued| issued.image.clone())
    }

    /// Returns the digest of the spec that a ticket grants, or `None` if the ticket is not valid.
    pub fn ticket(&self, mac: MacAddress, token: &str, now: Instant) -> Option<Digest> {
        let issued = self.tickets.get(&mac)?;
        (issued.token == hash(token) && now < issued.until).then(|| self.machine(mac).map(Machine::digest))?
    }

    /// Returns whether one of `proofs` is for the machine's current key, or for the key that it last received.
    fn is_authentic(&self, machine: &Machine, proofs: &[&str]) -> bool {
        let known = [machine.verifier(), self.delivered.verifiers.get(&machine.mac).cloned()];
        proofs.iter().any(|proof| known.contains(&Some(digest(proof))))
    }

    /// Returns an overlay of the image that a machine is booting.
    pub(crate) fn overlay(&self, mac: MacAddress, index: usize, proofs: &[&str]) -> Result<Part, Refusal> {
        if !self.is_authentic(self.machine(mac).ok_or(Refusal::UnknownMachine)?, proofs) {
            return Err(Refusal::NoProof);
        }
        self.booting.get(&mac).and_then(|image| image.overlays.get(index)).cloned().ok_or(Refusal::NoOverlay)
    }

    /// Delivers a spec. The delivery is recorded on disk before the spec is returned. A client may repeat the machine's
    /// most recent successful claim if it presents the same `secret`. A machine that already has a spec needs one of
    /// `proofs` to get a changed one.
    ///
    /// # Errors
    /// The inner error is a [`Refusal`]. The outer error means that the record could not be written.
    pub fn claim(
        &mut self,
        claim: &Claim,
        secret: Option<&str>,
        proofs: &[&str],
        now: Instant,
    ) -> Result<Result<Machine, Refusal>, ServeError> {
        let Some(machine) = self.machine(claim.mac).cloned() else { return Ok(Err(Refusal::UnknownMachine)) };
        let secret = secret.map(hash);
        // Allow a repeated claim only if the machine's spec has not changed since it was delivered.
        if self.granted.get(&claim.mac).is_some_and(|last| Some(last.secret) == secret && now < last.until)
            && self.delivered.given.get(&claim.mac) == Some(&machine.digest())
        {
            return Ok(Ok(machine));
        }
        let Some(wanted) = self.ticket(claim.mac, &claim.token, now) else {
            return Ok(Err(Refusal::InvalidTicket));
        };
        if self.delivered.given.get(&claim.mac) == Some(&wanted) && !self.is_open {
            self.tickets.remove(&claim.mac);
            return Ok(Err(Refusal::AlreadyDelivered));
        }
        let verifier = machine.verifier();
        let has_key = self.delivered.given.contains_key(&claim.mac) && verifier.is_some();
        if has_key && !self.is_open && !self.is_authentic(&machine, proofs) {
            return Ok(Err(Refusal::NoProof));
        }
        let before = self.delivered.clone();
        self.delivered.given.insert(claim.mac, wanted);
        self.delivered.verifiers.extend(verifier.map(|verifier| (claim.mac, verifier)));
        // If saving fails, the spec is not sent, so undo the in-memory change.
        self.save().inspect_err(|_| self.delivered = before)?;
        self.tickets.remove(&claim.mac);
        self.granted
            .extend(secret.map(|secret| (claim.mac, Granted { secret, until: now + Ticket::LIFETIME })));
        Ok(Ok(machine))
    }
}

fn by_mac(machines: Vec<Machine>) -> Result<BTreeMap<MacAddress, Machine>, ServeError> {
    let mut known = BTreeMap::new();
    for machine in machines {
        if let Some(twice) = known.insert(machine.mac, machine) {
            return Err(ServeError::DuplicateMac(twice.mac));
        }
    }
    Ok(known)
}

fn hash(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Reads a directory of node specs. Each file is named after a MAC address, as in `52:54:00:12:34:56.json` or
/// `52-54-00-12-34-56.json`.
pub fn read_spec_dir(dir: &Path, image: &ImageFiles) -> Result<Vec<Machine>, ServeError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source: std::io::Error| ServeError::UnreadableSpec { path, error: source }
    };
    let mut machines = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed(dir))? {
        let path = entry.map_err(failed(dir))?.path();
        if path.extension().is_none_or(|end| end != "json") {
            continue;
        }
        let name = path.file_stem().unwrap_or_default().to_string_lossy().replace('-', ":");
        let mac: MacAddress = name.parse().map_err(|_| ServeError::SpecName(path.clone()))?;
        let spec = stead_files::input::read_text(&path, MAX_TEXT_BYTES as u64).map_err(|e| {
            ServeError::UnreadableSpec { path: path.clone(), error: std::io::Error::other(e) }
        })?;
        let node = check::spec_from_json(&path.display().to_string(), &spec)
            .map_err(ServeError::InvalidSpec)?
            .name
            .to_string();
        let arguments = spec_arguments(&path)?;
        machines.push(Machine { mac, node, spec, arguments, label: String::new(), image: image.clone() });
    }
    machines.sort_by_key(|machine| machine.mac);
    Ok(machines)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddress = MacAddress([0x52, 0x54, 0, 0, 0, 1]);

    fn machine(spec: &str) -> Machine {
        static IMAGE: std::sync::LazyLock<ImageFiles> = std::sync::LazyLock::new(ImageFiles::default);
        Machine {
            mac: MAC,
            node: "n1".into(),
            spec: spec.into(),
            arguments: "own".into(),
            label: String::new(),
            image: IMAGE.clone(),
        }
    }

    fn claim(token: &str) -> Claim {
        Claim { mac: MAC, token: token.into() }
    }

    #[test]
    fn spec_is_delivered_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("given.json");
        let now = Instant::now();
        let open =
            |reissue: &[MacAddress]| Inventory::open(vec![machine("one")], &file, reissue, false).unwrap();
        let mut inventory = open(&[]);
        assert_eq!(inventory.claim(&claim("a"), None, &[], now).unwrap(), Err(Refusal::InvalidTicket));
        inventory.issue(MAC, "a", now);
        assert_eq!(inventory.ticket(MAC, "a", now), Some(digest("one")));
        assert_eq!(inventory.claim(&claim("b"), None, &[], now).unwrap(), Err(Refusal::InvalidTicket));
        assert_eq!(inventory.claim(&claim("a"), None, &[], now).unwrap(), Ok(machine("one")));
        // The ticket cannot be used twice. A new ticket does not get the spec delivered again either, even after a
        // server restart.
        assert_eq!(inventory.claim(&claim("a"), None, &[], now).unwrap(), Err(Refusal::InvalidTicket));
        for mut inventory in [inventory, open(&[])] {
            inventory.issue(MAC, "c", now);
            assert_eq!(inventory.claim(&claim("c"), None, &[], now).unwrap(), Err(Refusal::AlreadyDelivered));
        }
        // The operator can allow another delivery, and a changed spec can be claimed again.
        let mut inventory = open(&[MAC]);
        inventory.commit().unwrap();
        inventory.issue(MAC, "d", now);
        assert!(inventory.claim(&claim("d"), None, &[], now).unwrap().is_ok());
        inventory.replace(vec![machine("two")]).unwrap();
        inventory.issue(MAC, "e", now);
        assert_eq!(inventory.claim(&claim("e"), None, &[], now).unwrap(), Ok(machine("two")));
    }

    #[test]
    fn a_spec_that_did_not_arrive_can_be_claimed_again() {
        let dir = tempfile::tempdir().unwrap();
        let (state, now) = (dir.path().join("state"), Instant::now());
        let mut inventory =
            Inventory::open(vec![machine("one")], &state.join("given.json"), &[], false).unwrap();
        inventory.issue(MAC, "a", now);
        assert!(inventory.claim(&claim("a"), Some("secret"), &[], now).is_err(), "its directory is missing");
        fs::create_dir(&state).unwrap();
        for _ in 0..2 {
            assert_eq!(inventory.claim(&claim("a"), Some("secret"), &[], now).unwrap(), Ok(machine("one")));
        }
        // An eavesdropper knows the ticket but not the secret.
        for secret in [None, Some("guess")] {
            assert_eq!(inventory.claim(&claim("a"), secret, &[], now).unwrap(), Err(Refusal::InvalidTicket));
        }
        assert_eq!(
            inventory.claim(&claim("a"), Some("secret"), &[], now + Ticket::LIFETIME).unwrap(),
            Err(Refusal::InvalidTicket)
        );
    }

    #[test]
    fn kernel_arguments_say_whether_the_machine_is_new() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let open = |reissue: &[MacAddress]| {
            Inventory::open(vec![machine("one")], &dir.path().join("g"), reissue, true).unwrap()
        };
        let arguments = |inventory: &Inventory| inventory.arguments(&machine("one"), "all");
        let mut inventory = open(&[]);
        assert_eq!(arguments(&inventory), "stead.state=new own all");
        inventory.issue(MAC, "a", now);
        inventory.claim(&claim("a"), None, &[], now).unwrap().unwrap();
        // Opening the inventory with `reissue` changes nothing until `commit` is called.
        drop(open(&[MAC]));
        assert_eq!(arguments(&open(&[])), "stead.state=existing own all");
        open(&[MAC]).commit().unwrap();
        assert_eq!(arguments(&open(&[])), "stead.state=new own all");
    }

    /// Returns a machine with one overlay, and its proof.
    fn with_key(key: &str, name: &str) -> (Machine, String) {
        let spec = format!(r#"{{"name":"{name}","agent":{{"key_pem":"{key}"}}}}"#);
        let overlays = vec![Part::Bytes("secret".into())].into();
        let image = ImageFiles { overlays, ..ImageFiles::default() };
        (Machine { image, ..machine(&spec) }, digest(&Ticket::proof_input(&spec).unwrap()).hex().to_owned())
    }

    #[test]
    fn overlays_need_the_machines_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let ((own, proof), (_, other)) = (with_key("own", "a"), with_key("other", "a"));
        let mut inventory = Inventory::open(vec![own.clone()], &dir.path().join("g"), &[], true).unwrap();
        inventory.issue(MAC, "a", Instant::now());
        let verifier = own.verifier().unwrap();
        for wrong in [&[][..], &["a"], &[&other], &[own.digest().hex()], &[verifier.hex()]] {
            assert_eq!(inventory.overlay(MAC, 0, wrong).unwrap_err(), Refusal::NoProof);
        }
        assert_eq!(inventory.overlay(MAC, 0, &[&other, &proof]).unwrap().size(), 6);
        assert_eq!(inventory.overlay(MAC, 1, &[&proof]).unwrap_err(), Refusal::NoOverlay);

        own.check_overlays().unwrap();
        assert!(matches!(Machine { spec: "{}".into(), ..own }.check_overlays(), Err(ServeError::NoKey(_))));
    }

    #[test]
    fn a_changed_spec_needs_the_key_of_the_previous_one() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Instant::now());
        let claim_as = |machine: &Machine, proofs: &[&str]| {
            let mut inventory =
                Inventory::open(vec![machine.clone()], &dir.path().join("g"), &[], false).unwrap();
            inventory.issue(MAC, "a", now);
            inventory.claim(&claim("a"), None, proofs, now).unwrap().map(drop)
        };
        let [(first, old), (changed, _), (renewed, new)] =
            [("old", "a"), ("old", "b"), ("new", "b")].map(|(key, name)| with_key(key, name));
        assert_eq!(claim_as(&first, &[]), Ok(()));
        for machine in [&changed, &renewed] {
            assert_eq!(claim_as(machine, &["guess"]), Err(Refusal::NoProof));
            assert_eq!(claim_as(machine, &[&old]), Ok(()));
        }
        assert_eq!(claim_as(&with_key("new", "c").0, &[&old]), Err(Refusal::NoProof));
        assert_eq!(claim_as(&with_key("new", "c").0, &[&new]), Ok(()));
    }

    #[test]
    fn a_spec_that_an_earlier_release_delivered_can_be_renewed() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Instant::now());
        let file = dir.path().join("g");
        let ((first, proof), (renewed, _)) = (with_key("old", "a"), with_key("new", "a"));
        let earlier = Delivered { given: [(MAC, first.digest())].into(), ..Delivered::default() };
        stead_files::write_json(&file, &earlier, Durability::Durable).unwrap();
        Inventory::open(vec![first], &file, &[], false).unwrap().commit().unwrap();

        let mut inventory = Inventory::open(vec![renewed.clone()], &file, &[], false).unwrap();
        inventory.commit().unwrap();
        inventory.issue(MAC, "a", now);
        assert_eq!(inventory.claim(&claim("a"), None, &[], now).unwrap(), Err(Refusal::NoProof));
        assert_eq!(inventory.claim(&claim("a"), None, &[&proof], now).unwrap(), Ok(renewed));
    }

    #[test]
    fn ticket_expires() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let mut inventory = Inventory::open(vec![machine("one")], &dir.path().join("g"), &[], true).unwrap();
        inventory.issue(MAC, "a", now);
        assert_eq!(inventory.ticket(MAC, "a", now + Ticket::LIFETIME), None);
        assert_eq!(
            inventory.claim(&claim("a"), None, &[], now + Ticket::LIFETIME).unwrap(),
            Err(Refusal::InvalidTicket)
        );
        // With `is_open`, the spec is delivered for every claim.
        for token in ["b", "c"] {
            inventory.issue(MAC, token, now);
            assert!(inventory.claim(&claim(token), None, &[], now).unwrap().is_ok());
        }
    }

    #[test]
    fn the_file_has_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("given.json");
        let now = Instant::now();
        let mut inventory = Inventory::open(vec![machine("KEY")], &file, &[], false).unwrap();
        inventory.issue(MAC, "TOKEN", now);
        inventory.claim(&claim("TOKEN"), None, &[], now).unwrap().unwrap();
        let text = fs::read_to_string(&file).unwrap() + &format!("{inventory:?}");
        assert!(!text.contains("TOKEN") && !text.contains("KEY"), "{text}");
    }

    #[test]
    fn spec_files_are_named_after_mac_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("52-54-00-00-00-01.json", r#"{"schema":1,"cluster":"c","name":"n1"}"#);
        write("README", "");
        assert_eq!(read_spec_dir(dir.path(), &ImageFiles::default()).unwrap()[0].node, "n1");
        assert!(
            Inventory::open([machine("a"), machine("b")].into(), &dir.path().join("g"), &[], true).is_err()
        );
        write("node2.json", r#"{"schema":1,"cluster":"c","name":"n2"}"#);
        assert!(
            read_spec_dir(dir.path(), &ImageFiles::default())
                .unwrap_err()
                .to_string()
                .contains("MAC address, such as")
        );
    }

    #[test]
    fn a_booting_machine_keeps_the_image_of_its_ticket() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Instant::now());
        let mut inventory = Inventory::open(vec![machine("one")], &dir.path().join("g"), &[], false).unwrap();
        inventory.issue(MAC, "first", now);
        let image = ImageFiles::default();
        inventory.replace(vec![Machine { image: image.clone(), ..machine("one") }]).unwrap();
        assert_eq!(inventory.image(MAC, "first", now), Some(machine("one").image));
        inventory.issue(MAC, "second", now);
        assert_eq!(
            (inventory.image(MAC, "first", now), inventory.image(MAC, "second", now)),
            (None, Some(image))
        );
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Delivered>("metal-delivered.");
    }
}
