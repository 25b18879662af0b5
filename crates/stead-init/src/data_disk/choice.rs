//! Decides which disk of a bare-metal machine holds the node's state. Has no side effects.

use std::{collections::BTreeSet, path::PathBuf};
use stead_spec::metal::cmdline::InstallState;

/// A physical disk, as opposed to a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub device: PathBuf,
    /// Many USB disks have no serial number.
    pub serial: Option<String>,
    /// In bytes.
    pub size: u64,
    pub content: Content,
}

impl Disk {
    fn has_serial(&self, serial: Option<&String>) -> bool {
        serial.is_some() && self.serial.as_ref() == serial
    }

    /// Returns whether the disk has at least 90% of `size`. The margin exists because a disk sold as 1 TB has 0.91 TiB.
    pub fn is_large_enough(&self, size: u64) -> bool {
        self.size >= size / 10 * 9
    }
}

impl std::fmt::Display for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (serial {})", self.device.display(), self.serial.as_deref().unwrap_or("unknown"))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Blank,
    /// The disk was being formatted as a data disk, and the format was interrupted.
    Unfinished,
    /// A data filesystem, possibly damaged.
    State(Owner),
    /// Anything else, such as a storage pool.
    Other,
    Unreadable,
}

/// Identifies which node a data disk belongs to, based on the spec stored on it. The variants are ordered from worst to
/// best match with this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    OtherNode,
    /// The disk has no readable spec. Nodes that boot from a CD do not store one.
    Unknown,
    ThisNode,
}

/// Disk requirements from the node spec, the image and the kernel arguments. Disks are identified by serial number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirements {
    /// The data disk that the operator specified.
    pub data: Option<String>,
    /// Whether the operator specified a data disk, even without a serial number.
    pub needs_data: bool,
    /// The preferred minimum size of a new data disk, in bytes.
    pub size: u64,
    /// The disk for the storage pool.
    pub pool: Option<String>,
    /// Other disks that the machine is declared to have.
    pub declared: BTreeSet<String>,
    /// Disks that the image uses if they exist.
    pub optional: BTreeSet<String>,
    pub history: InstallState,
}

impl Requirements {
    /// Returns whether the disk is reserved for something other than the node's state.
    pub fn reserves(&self, disk: &Disk) -> bool {
        self.pool
            .iter()
            .chain(&self.declared)
            .chain(&self.optional)
            .any(|serial| disk.has_serial(Some(serial)))
    }

    /// Returns the serials of the pool disk and the declared disks that have not appeared yet.
    pub fn absent<'a>(&'a self, disks: &'a [Disk]) -> impl Iterator<Item = &'a String> {
        self.pool
            .iter()
            .chain(&self.declared)
            .filter(|serial| !disks.iter().any(|disk| disk.has_serial(Some(serial))))
    }
}

/// Progress of device detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detection {
    /// Devices appeared recently.
    Active,
    /// No device has appeared for a while, but a slow controller may still add some.
    Settled,
    TimedOut,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// Scan again.
    Wait,
    /// Use this disk, which already holds the node's state.
    Use(Disk),
    /// Format this disk as the data disk.
    Format(Disk),
    /// There is no suitable disk, so run without a data disk.
    Diskless,
    /// No choice is safe.
    Refuse(Refusal),
}

/// The reason why no disk was chosen. All disks are left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "{0} and {1} both hold node state: detach one, or select one with the kernel argument stead.disk=data:SERIAL"
    )]
    Ambiguous(Box<Disk>, Box<Disk>),
    #[error(
        "this node's data disk is missing, so the blank disk {0} was not formatted: reattach the data disk, or wait longer with the \
         kernel argument stead.disk_wait=SECONDS. To start with empty state instead, boot once with `stead cluster serve --reissue MAC` or \
         with the kernel argument stead.state=new"
    )]
    Missing(Disk),
    #[error("{0} cannot be read and may hold this node's state, so no blank disk was formatted")]
    Unreadable(Disk),
    #[error("no disk has the serial number {0} from the cluster file, so no blank disk was formatted")]
    Absent(String),
    #[error("the data disk {0} is reserved or not blank, and was left unchanged")]
    Occupied(Disk),
    #[error(
        "{0} holds the state of another node, and was left unchanged: attach a blank disk, or adopt that state with the kernel \
         argument stead.disk=data:SERIAL"
    )]
    OtherNode(Disk),
    #[error(
        "the cluster file specifies a data disk, but this machine has no blank disk: attach or erase one, or remove the \
         data disk from the file and add the kernel argument stead.disk_wait=0 to keep the node's state in memory"
    )]
    NoBlankDisk,
    #[error(
        "the engine has no data disk, so a reboot would delete its workloads' data: attach or erase a disk or, on a boot \
         disk, zero the space after its partitions. To keep the state in memory instead, list no data disk and add the \
         kernel argument stead.disk_wait=0"
    )]
    EngineInMemory,
}

/// Returns whether an engine may run on a machine that has no data disk. `wait` is `stead.disk_wait`, which is zero on a
/// machine that is meant to be diskless. A storage disk keeps the instances without a data disk.
pub fn allows_diskless_engine(required: &Requirements, wait: std::time::Duration) -> bool {
    !required.needs_data && (wait.is_zero() || required.pool.is_some())
}

/// Chooses the data disk. Ties go to the first candidate.
pub fn choose(disks: &[Disk], required: &Requirements, detection: Detection) -> Choice {
    let existing = existing(disks, required);
    match (detection, existing) {
        (Detection::Settled, Some(Choice::Use(disk))) if required.absent(disks).next().is_none() => {
            Choice::Use(disk)
        }
        (Detection::Active | Detection::Settled, _) => Choice::Wait,
        (Detection::TimedOut, existing) => existing.unwrap_or_else(|| new_disk(disks, required)),
    }
}

/// Finds the disk that already holds the node's state. That disk may be reserved for another purpose, because earlier
/// releases chose the data disk before reading the spec.
fn existing(disks: &[Disk], required: &Requirements) -> Option<Choice> {
    let rank = |disk: &Disk| {
        let Content::State(owner) = disk.content else { return None };
        let is_named = disk.has_serial(required.data.as_ref());
        (owner != Owner::OtherNode || is_named).then_some((is_named, owner))
    };
    let best = disks.iter().filter_map(rank).max()?;
    let mut candidates = disks.iter().filter(|disk| rank(disk) == Some(best));
    let first = candidates.next()?;
    // Two devices with one serial number are two paths to one disk.
    Some(match candidates.find(|other| !other.has_serial(first.serial.as_ref())) {
        Some(second) => Choice::Refuse(Refusal::Ambiguous(first.clone().into(), second.clone().into())),
        None => Choice::Use(first.clone()),
    })
}

/// Chooses a new data disk. Called when none of the detected disks holds the node's state.
fn new_disk(disks: &[Disk], required: &Requirements) -> Choice {
    let is_new = required.history == InstallState::New;
    let absent = required.absent(disks).next();
    // A disk without a serial number could be the reserved disk that was not found.
    let is_free = |disk: &&Disk| !required.reserves(disk) && (disk.serial.is_some() || absent.is_none());
    let is_empty = |disk: &&Disk| matches!(disk.content, Content::Blank | Content::Unfinished);
    let named = disks.iter().find(|disk| disk.has_serial(required.data.as_ref()));
    let candidate = match (named, &required.data) {
        (Some(disk), _) if is_free(&disk) && is_empty(&disk) => Some(disk),
        (Some(disk), _) => return Choice::Refuse(Refusal::Occupied(disk.clone())),
        // Other backends treat the data disk's name as a label rather than a serial number. If no disk matches it, only
        // a new machine may use another disk.
        (None, Some(serial)) if !is_new => return Choice::Refuse(Refusal::Absent(serial.clone())),
        (None, _) => (disks.iter().filter(is_free).filter(is_empty))
            .min_by_key(|disk| (disk.content != Content::Unfinished, !disk.is_large_enough(required.size))),
    };
    let with = |content| disks.iter().find(|disk| disk.content == content).cloned();
    let Some(candidate) = candidate.cloned() else {
        let other_node = with(Content::State(Owner::OtherNode));
        let refusal =
            other_node.map(Refusal::OtherNode).or(required.needs_data.then_some(Refusal::NoBlankDisk));
        return refusal.map_or(Choice::Diskless, Choice::Refuse);
    };
    let pool = disks.iter().find(|disk| disk.has_serial(required.pool.as_ref()));
    if let (None, Some(serial)) = (pool, &required.pool) {
        // If the serial number is misspelt, the candidate may be the disk intended for the storage pool.
        return Choice::Refuse(Refusal::Absent(serial.clone()));
    }
    if is_new || candidate.content == Content::Unfinished {
        return Choice::Format(candidate);
    }
    // The storage pool is created after the data disk, so an existing pool proves that the node has booted before.
    let has_pool = named.is_none() && pool.is_some_and(|disk| disk.content == Content::Other);
    if required.history == InstallState::Existing || has_pool {
        return Choice::Refuse(Refusal::Missing(candidate));
    }
    match with(Content::Unreadable) {
        Some(disk) => Choice::Refuse(Refusal::Unreadable(disk)),
        None => Choice::Format(candidate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Content::{Blank, Other, State, Unfinished, Unreadable};
    use proptest::{collection, option, prelude::*, sample::select};

    const OWN: Content = State(Owner::ThisNode);
    const OTHER_NODE: Content = State(Owner::OtherNode);

    fn disks(list: &[(&str, Content)]) -> Vec<Disk> {
        let disk = |(n, (serial, content)): (usize, &(&str, Content))| Disk {
            device: format!("/dev/d{n}").into(),
            serial: Some((*serial).to_owned()).filter(|serial| !serial.is_empty()),
            size: (n as u64 + 1) << 30,
            content: *content,
        };
        list.iter().enumerate().map(disk).collect()
    }

    fn required(history: InstallState, data: Option<&str>, pool: Option<&str>) -> Requirements {
        let (data, pool) = (data.map(str::to_owned), pool.map(str::to_owned));
        Requirements {
            data,
            needs_data: false,
            size: 0,
            pool,
            declared: BTreeSet::new(),
            optional: BTreeSet::new(),
            history,
        }
    }

    fn outcome(list: &[(&str, Content)], required: &Requirements) -> String {
        match choose(&disks(list), required, Detection::TimedOut) {
            Choice::Use(disk) => format!("use {}", disk.serial.unwrap_or_default()),
            Choice::Format(disk) => format!("format {}", disk.serial.unwrap_or_default()),
            Choice::Refuse(reason) => format!("{reason:?}").split('(').next().unwrap().to_owned(),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn typical_machines() {
        use InstallState::{Existing, New, Unknown};
        for (list, history, data, pool, expected) in [
            (&[("A", Blank), ("B", Blank)][..], New, None, Some("A"), "format B"),
            (&[("A", Blank)], New, None, Some("A"), "Diskless"),
            (&[("A", Blank), ("B", Blank)], New, None, Some("TYPO"), "Absent"),
            (&[("A", Blank), ("B", Blank)], Unknown, Some("B"), None, "format B"),
            (&[("A", Blank)], Unknown, Some("B"), None, "Absent"),
            (&[("A", Blank)], New, Some("state"), None, "format A"),
            (&[("A", Blank), ("B", Other)], New, Some("B"), None, "Occupied"),
            (&[("A", Blank)], Existing, None, None, "Missing"),
            (&[("A", Blank), ("B", Other)], Unknown, None, Some("B"), "Missing"),
            (&[("A", Blank), ("B", Unreadable)], Unknown, None, None, "Unreadable"),
            (&[("A", Blank), ("B", Unfinished)], Existing, None, None, "format B"),
            // Earlier releases put the state on the pool's disk, and ignored the data disk's name.
            (&[("A", OWN), ("B", Blank)], Existing, None, Some("A"), "use A"),
            (&[("A", State(Owner::Unknown)), ("B", Blank)], Unknown, Some("B"), None, "use A"),
            (&[("A", OTHER_NODE), ("B", OWN)], Existing, None, None, "use B"),
            (&[("A", OTHER_NODE)], New, None, None, "OtherNode"),
            (&[("A", OTHER_NODE)], New, Some("A"), None, "use A"),
            (&[("A", OWN), ("B", OWN)], Existing, None, None, "Ambiguous"),
            (&[("A", OWN), ("B", OWN)], Existing, Some("B"), None, "use B"),
            (&[("A", OWN), ("A", OWN)], Existing, None, None, "use A"),
        ] {
            assert_eq!(
                outcome(list, &required(history, data, pool)),
                expected,
                "{list:?} {history:?} {data:?} {pool:?}"
            );
        }
        let declared = Requirements { needs_data: true, ..required(New, None, None) };
        assert_eq!(outcome(&[("A", Other)], &declared), "NoBlankDisk");
        let large = Requirements { size: 2 << 30, ..required(New, None, None) };
        assert_eq!(outcome(&[("A", Blank), ("B", Blank)], &large), "format B");
    }

    fn any_disks() -> impl Strategy<Value = Vec<Disk>> {
        let content = select(
            &[Blank, Blank, Unfinished, OWN, OTHER_NODE, State(Owner::Unknown), Other, Unreadable][..],
        );
        let serials = Just(vec!["A", "B", "C", "D", "", ""]).prop_shuffle();
        (serials, collection::vec(content, 0..5))
            .prop_map(|(serials, contents)| disks(&serials.into_iter().zip(contents).collect::<Vec<_>>()))
    }

    fn any_requirements() -> impl Strategy<Value = Requirements> {
        let set = || collection::btree_set("[A-D]", 0..2);
        let history = select(&[InstallState::New, InstallState::Existing, InstallState::Unknown][..]);
        (option::of("[A-D]"), 0u64..5 << 30, option::of("[A-D]"), set(), set(), history).prop_map(
            |(data, size, pool, declared, optional, history)| Requirements {
                needs_data: size > 0,
                data,
                size,
                pool,
                declared,
                optional,
                history,
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn only_a_free_blank_disk_is_formatted_and_only_after_the_wait(disks in any_disks(), required in any_requirements()) {
            prop_assert_eq!(choose(&disks, &required, Detection::Active), Choice::Wait);
            prop_assert!(matches!(choose(&disks, &required, Detection::Settled), Choice::Wait | Choice::Use(_)));
            let choice = choose(&disks, &required, Detection::TimedOut);
            prop_assert_ne!(&choice, &Choice::Wait);
            if let Choice::Format(disk) = choice {
                prop_assert!(disks.contains(&disk) && [Blank, Unfinished].contains(&disk.content));
                let mut reserved = required.pool.iter().chain(&required.declared).chain(&required.optional);
                prop_assert!(reserved.all(|serial| disk.serial.as_ref() != Some(serial)));
                prop_assert!(disk.serial.is_some() || required.absent(&disks).count() == 0);
                prop_assert!(required.history != InstallState::Existing || disk.content == Unfinished);
            }
        }

        #[test]
        fn existing_state_is_never_replaced(disks in any_disks(), required in any_requirements()) {
            let choice = choose(&disks, &required, Detection::TimedOut);
            if disks.iter().any(|disk| [OWN, State(Owner::Unknown)].contains(&disk.content)) {
                prop_assert!(matches!(choice, Choice::Use(_) | Choice::Refuse(Refusal::Ambiguous(..))), "{:?}", choice);
            }
            if let Choice::Use(disk) = choice {
                prop_assert!(matches!(disk.content, State(_)));
                prop_assert!(disk.content != OTHER_NODE || disk.serial == required.data);
            }
        }

        /// Provisions a machine, then boots it once without its data disk and once with its disks in a different order.
        #[test]
        fn later_boots_keep_the_first_choice(mut disks in any_disks(), required in any_requirements(), turn in 0usize..5) {
            disks.retain(|disk| disk.content != Unfinished);
            let first = Requirements { history: InstallState::New, ..required.clone() };
            let Choice::Format(chosen) = choose(&disks, &first, Detection::TimedOut) else { return Ok(()) };
            let later = Requirements { history: InstallState::Existing, ..required };
            disks.retain(|disk| *disk != chosen);
            let without = choose(&disks, &later, Detection::TimedOut);
            prop_assert!(matches!(without, Choice::Diskless | Choice::Refuse(_)), "{:?}", without);
            let formatted = Disk { content: OWN, ..chosen };
            disks.insert(turn.min(disks.len()), formatted.clone());
            prop_assert_eq!(choose(&disks, &later, Detection::TimedOut), Choice::Use(formatted));
        }
    }

    #[test]
    fn an_engine_is_diskless_only_on_request() {
        let allows = |needs_data, pool: Option<&str>, wait| {
            let pool = pool.map(str::to_owned);
            let required = Requirements { needs_data, pool, ..required(InstallState::New, None, None) };
            allows_diskless_engine(&required, std::time::Duration::from_secs(wait))
        };
        assert!(allows(false, None, 0) && allows(false, Some("POOL"), 60));
        assert!(!allows(false, None, 60) && !allows(true, None, 0));
    }
}
