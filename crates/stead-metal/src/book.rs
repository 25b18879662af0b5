//! The machines that are known, and who may have which node spec: each is given out once.
//!
//! Hardware addresses are not secret, and neither is anything that comes with the kernel by plain HTTP. So a ticket works once, and so does a
//! spec: whoever comes second is refused, and the operator sees it. A machine keeps its spec on its disk, and need not ask again.
//!
//! Pure, but for the file that remembers what was given: clock and randomness are arguments.

use crate::ServeError;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_files::Durability;
use stead_image::metal::{join_arguments, spec_arguments};
use stead_model::format::{Format, Stored};
use stead_model::{
    Digest, MacAddress,
    metal::{Claim, check, cmdline::History},
    text::MAX_TEXT_BYTES,
};

/// How long a ticket is good: a slow machine loads an image for minutes.
const VALID: Duration = Duration::from_secs(1800);

/// A machine and what it is to be.
#[derive(Clone, PartialEq, Eq)]
pub struct Machine {
    /// The interface that it boots by.
    pub mac: MacAddress,
    /// Its node's name.
    pub node: String,
    /// Its node spec, as JSON. It has keys.
    pub spec: String,
    /// Its own kernel arguments.
    pub arguments: String,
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
}

fn digest(text: &str) -> Digest {
    Digest::from_bytes(&Sha256::digest(text).into())
}

/// The file that remembers which specs were given out: by machine, the digest of the last one.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Given {
    given: BTreeMap<MacAddress, Digest>,
}

impl Stored for Given {
    const FORMAT: Format = Format::new("record of delivered specs");
}

/// A ticket that was issued. Only a hash of it is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Issued {
    token: [u8; 32],
    until: Instant,
}

/// A claim that was granted. Its sender may repeat it, because the reply can be lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Granted {
    /// Hash of the sender's secret, which only ever travels over TLS.
    secret: [u8; 32],
    until: Instant,
}

/// Why a spec is not given.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No such machine.
    #[error("this machine is not known")]
    Stranger,
    /// The token is wrong, was used, or is too old.
    #[error("the ticket is not valid, or was used: boot again")]
    Ticket,
    /// The spec was given out.
    #[error(
        "this spec was given out before, and the machine did not find it on its data disk: check that disk. If it was replaced, \
         `stead serve --again MAC` gives the spec once more and lets the machine format a blank disk"
    )]
    Given,
}

/// The machines, their tickets, and what was given.
#[derive(Debug)]
pub struct Book {
    machines: BTreeMap<MacAddress, Machine>,
    tickets: BTreeMap<MacAddress, Issued>,
    granted: BTreeMap<MacAddress, Granted>,
    given: Given,
    /// Machines that [`Book::commit`] marks as new.
    again: BTreeSet<MacAddress>,
    file: PathBuf,
    /// Whether specs are given each time.
    is_open: bool,
}

impl Book {
    /// Opens it. `file` remembers what was given; `again` are machines that get theirs once more, and with `is_open` all do, each time.
    ///
    /// # Errors
    /// Two machines have one address, or the file is damaged.
    pub fn open(
        machines: Vec<Machine>,
        file: &Path,
        again: &[MacAddress],
        is_open: bool,
    ) -> Result<Self, ServeError> {
        let read = |source| ServeError::File { what: "read", path: file.to_owned(), source };
        let given: Given = stead_files::read_json(file).map_err(read)?.unwrap_or_default();
        let mut known = BTreeMap::new();
        for machine in machines {
            let mac = machine.mac;
            if known.insert(mac, machine).is_some() {
                return Err(ServeError::Twice(mac));
            }
        }
        for mac in again {
            if !known.contains_key(mac) {
                return Err(ServeError::Input(format!("{mac} is not the address of a machine here")));
            }
        }
        Ok(Self {
            machines: known,
            tickets: BTreeMap::new(),
            granted: BTreeMap::new(),
            given,
            again: again.iter().copied().collect(),
            file: file.to_owned(),
            is_open,
        })
    }

    /// Stores the machines in `again` as new. Call it once the server is ready.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn commit(&mut self) -> Result<(), ServeError> {
        let again = std::mem::take(&mut self.again);
        self.given.given.retain(|mac, _| !again.contains(mac));
        self.save()
    }

    /// A machine's kernel arguments: whether it was set up before, its own, then those of all machines.
    pub fn arguments(&self, machine: &Machine, common: &str) -> String {
        let history =
            if self.given.given.contains_key(&machine.mac) { History::Existing } else { History::New };
        join_arguments(&[&history.argument(), &machine.arguments, common])
    }

    fn save(&self) -> Result<(), ServeError> {
        let write = |source| ServeError::File { what: "write", path: self.file.clone(), source };
        stead_files::write_json(&self.file, &self.given, Durability::Durable).map_err(write)
    }

    /// A machine.
    pub fn machine(&self, mac: MacAddress) -> Option<&Machine> {
        self.machines.get(&mac)
    }

    /// The machines.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.machines.values()
    }

    /// Gives a machine another spec, which it then may have once.
    pub fn change(&mut self, mac: MacAddress, spec: String) {
        if let Some(machine) = self.machines.get_mut(&mac) {
            machine.spec = spec;
        }
    }

    /// Issues a ticket with this token. An older one of the same machine is worth nothing then.
    pub fn issue(&mut self, mac: MacAddress, token: &str, now: Instant) {
        let issued = Issued { token: hash(token), until: now + VALID };
        self.tickets.insert(mac, issued);
    }

    /// The digest of the spec that a ticket is for, while it is good.
    pub fn ticket(&self, mac: MacAddress, token: &str, now: Instant) -> Option<Digest> {
        let issued = self.tickets.get(&mac)?;
        (issued.token == hash(token) && now < issued.until).then(|| self.machine(mac).map(Machine::digest))?
    }

    /// Gives out a spec. That it was given is on the disk before anybody has it. A claim with the `secret` of the last granted
    /// one is granted again.
    ///
    /// # Errors
    /// [`Refusal`]; the outer error is about the file.
    pub fn claim(
        &mut self,
        claim: &Claim,
        secret: Option<&str>,
        now: Instant,
    ) -> Result<Result<Machine, Refusal>, ServeError> {
        let Some(machine) = self.machine(claim.mac).cloned() else { return Ok(Err(Refusal::Stranger)) };
        let secret = secret.map(hash);
        // Only the spec that was recorded as given can be repeated.
        if self.granted.get(&claim.mac).is_some_and(|last| Some(last.secret) == secret && now < last.until)
            && self.given.given.get(&claim.mac) == Some(&machine.digest())
        {
            return Ok(Ok(machine));
        }
        let Some(wanted) = self.ticket(claim.mac, &claim.token, now) else {
            return Ok(Err(Refusal::Ticket));
        };
        if self.given.given.get(&claim.mac) == Some(&wanted) && !self.is_open {
            self.tickets.remove(&claim.mac);
            return Ok(Err(Refusal::Given));
        }
        let before = self.given.given.clone();
        self.given.given.insert(claim.mac, wanted);
        // The spec is not sent if this fails, so it must not count as given.
        self.save().inspect_err(|_| self.given.given = before)?;
        self.tickets.remove(&claim.mac);
        self.granted.extend(secret.map(|secret| (claim.mac, Granted { secret, until: now + VALID })));
        Ok(Ok(machine))
    }
}

fn hash(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Reads a folder of node specs: `52:54:00:12:34:56.json`, or with `-` between the bytes, for the machine with that address.
///
/// # Errors
/// The folder cannot be read, a name is not an address, or a file is not a node spec.
pub fn read_folder(folder: &Path) -> Result<Vec<Machine>, ServeError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source: std::io::Error| ServeError::Input(format!("{}: {source}", path.display()))
    };
    let mut machines = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed(folder))? {
        let path = entry.map_err(failed(folder))?.path();
        if path.extension().is_none_or(|end| end != "json") {
            continue;
        }
        let name = path.file_stem().unwrap_or_default().to_string_lossy().replace('-', ":");
        let mac: MacAddress = name.parse().map_err(|_| {
            ServeError::Input(format!(
                "{}: a spec is named after its machine's hardware address, as 52-54-00-00-00-01.json",
                path.display()
            ))
        })?;
        let spec = stead_files::input::read_text(&path, MAX_TEXT_BYTES as u64)
            .map_err(|e| ServeError::Input(format!("{}: {e}", path.display())))?;
        let node = check::spec_from_json(&path.display().to_string(), &spec)
            .map_err(|e| ServeError::Input(e.to_string()))?
            .name
            .to_string();
        machines.push(Machine { mac, node, spec, arguments: spec_arguments(&path)? });
    }
    machines.sort_by_key(|machine| machine.mac);
    Ok(machines)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddress = MacAddress([0x52, 0x54, 0, 0, 0, 1]);

    fn machine(spec: &str) -> Machine {
        Machine { mac: MAC, node: "n1".into(), spec: spec.into(), arguments: "own".into() }
    }

    fn claim(token: &str) -> Claim {
        Claim { mac: MAC, token: token.into() }
    }

    #[test]
    fn a_spec_is_given_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("given.json");
        let now = Instant::now();
        let open = |again: &[MacAddress]| Book::open(vec![machine("one")], &file, again, false).unwrap();
        let mut book = open(&[]);
        assert_eq!(book.claim(&claim("a"), None, now).unwrap(), Err(Refusal::Ticket));
        book.issue(MAC, "a", now);
        assert_eq!(book.ticket(MAC, "a", now), Some(digest("one")));
        assert_eq!(book.claim(&claim("b"), None, now).unwrap(), Err(Refusal::Ticket));
        assert_eq!(book.claim(&claim("a"), None, now).unwrap(), Ok(machine("one")));
        // The ticket was used; another one does not help, also after a restart.
        assert_eq!(book.claim(&claim("a"), None, now).unwrap(), Err(Refusal::Ticket));
        for mut book in [book, open(&[])] {
            book.issue(MAC, "c", now);
            assert_eq!(book.claim(&claim("c"), None, now).unwrap(), Err(Refusal::Given));
        }
        // Unless the operator says so, or it is another spec.
        let mut book = open(&[MAC]);
        book.commit().unwrap();
        book.issue(MAC, "d", now);
        assert!(book.claim(&claim("d"), None, now).unwrap().is_ok());
        book.change(MAC, "two".into());
        book.issue(MAC, "e", now);
        assert_eq!(book.claim(&claim("e"), None, now).unwrap(), Ok(machine("two")));
    }

    #[test]
    fn a_spec_that_did_not_arrive_can_be_claimed_again() {
        let dir = tempfile::tempdir().unwrap();
        let (state, now) = (dir.path().join("state"), Instant::now());
        let mut book = Book::open(vec![machine("one")], &state.join("given.json"), &[], false).unwrap();
        book.issue(MAC, "a", now);
        assert!(book.claim(&claim("a"), Some("secret"), now).is_err(), "its directory is missing");
        fs::create_dir(&state).unwrap();
        for _ in 0..2 {
            assert_eq!(book.claim(&claim("a"), Some("secret"), now).unwrap(), Ok(machine("one")));
        }
        // An eavesdropper has the ticket, but not the secret.
        for secret in [None, Some("guess")] {
            assert_eq!(book.claim(&claim("a"), secret, now).unwrap(), Err(Refusal::Ticket));
        }
        assert_eq!(book.claim(&claim("a"), Some("secret"), now + VALID).unwrap(), Err(Refusal::Ticket));
    }

    #[test]
    fn a_machine_learns_whether_it_was_set_up_before() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let open = |again: &[MacAddress]| {
            Book::open(vec![machine("one")], &dir.path().join("g"), again, true).unwrap()
        };
        let arguments = |book: &Book| book.arguments(&machine("one"), "all");
        let mut book = open(&[]);
        assert_eq!(arguments(&book), "stead.state=new own all");
        book.issue(MAC, "a", now);
        book.claim(&claim("a"), None, now).unwrap().unwrap();
        // A server that does not start changes nothing.
        drop(open(&[MAC]));
        assert_eq!(arguments(&open(&[])), "stead.state=existing own all");
        open(&[MAC]).commit().unwrap();
        assert_eq!(arguments(&open(&[])), "stead.state=new own all");
    }

    #[test]
    fn a_ticket_grows_old() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let mut book = Book::open(vec![machine("one")], &dir.path().join("g"), &[], true).unwrap();
        book.issue(MAC, "a", now);
        assert_eq!(book.ticket(MAC, "a", now + VALID), None);
        assert_eq!(book.claim(&claim("a"), None, now + VALID).unwrap(), Err(Refusal::Ticket));
        // An open book gives each time.
        for token in ["b", "c"] {
            book.issue(MAC, token, now);
            assert!(book.claim(&claim(token), None, now).unwrap().is_ok());
        }
    }

    #[test]
    fn the_file_has_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("given.json");
        let now = Instant::now();
        let mut book = Book::open(vec![machine("KEY")], &file, &[], false).unwrap();
        book.issue(MAC, "TOKEN", now);
        book.claim(&claim("TOKEN"), None, now).unwrap().unwrap();
        let text = fs::read_to_string(&file).unwrap() + &format!("{book:?}");
        assert!(!text.contains("TOKEN") && !text.contains("KEY"), "{text}");
    }

    #[test]
    fn a_folder_names_machines() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("52-54-00-00-00-01.json", r#"{"schema":1,"cluster":"c","name":"n1"}"#);
        write("README", "");
        assert_eq!(read_folder(dir.path()).unwrap()[0].node, "n1");
        assert!(Book::open([machine("a"), machine("b")].into(), &dir.path().join("g"), &[], true).is_err());
        write("node2.json", r#"{"schema":1,"cluster":"c","name":"n2"}"#);
        assert!(read_folder(dir.path()).unwrap_err().to_string().contains("hardware address, as"));
    }
}
