//! Parses the VM-level attributes of a VM document.

use super::{
    Context, Disk, DocumentError, Graphics, Nic, Pci,
    xml::{Element, parse},
};
use crate::ids::{DatastoreId, DiskId, IdError, InstanceName, VmId};
use serde::Serialize;

/// Upper bound for the CPU attribute. No real host has this many cores, so a larger value must be a mistake.
const MAX_CPU: f64 = 100_000.0;
/// Maximum number of disks, of NICs and of PCI devices. Each one costs the driver a search among the others.
const MAX_DEVICES: usize = 1024;

/// The validated contents of a VM document.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Vm {
    pub id: VmId,
    /// The instance name: DEPLOY_ID if set, otherwise `one-<id>`.
    pub name: InstanceName,
    /// The display name, from NAME.
    pub label: String,
    /// The CPU allowance in cores, from CPU. It may be fractional.
    pub cpu: Option<f64>,
    /// The number of cores that the guest sees, from VCPU.
    pub vcpu: Option<u64>,
    pub memory_mib: Option<u64>,
    /// The sorted host CPUs that the VM's NUMA nodes are pinned to. Empty if the VM is not pinned.
    pub pinned_cpus: Vec<u32>,
    /// The disks in document order.
    pub disks: Vec<Disk>,
    /// The disk that holds the root filesystem.
    pub root: Option<DiskId>,
    pub nics: Vec<Nic>,
    pub pci: Vec<Pci>,
    pub context: Option<Context>,
    pub graphics: Option<Graphics>,
    /// The DATA attribute of the RAW section of type lxd or incus.
    pub raw: Option<String>,
    /// From LXD_SECURITY_PRIVILEGED.
    pub privileged: Option<bool>,
    /// From LXD_SECURITY_NESTING.
    pub nesting: Option<bool>,
    /// From LXD_PROFILE.
    pub profile: Option<String>,
    /// The system datastore that holds the VM's directory, according to the latest history record.
    pub datastore: Option<DatastoreId>,
}

impl Vm {
    /// Returns true if the instance was imported into OpenNebula. An imported instance keeps its original name and has
    /// no OpenNebula disks.
    pub fn is_imported(&self) -> bool {
        self.name.vm() != Some(self.id)
    }
    pub fn disk(&self, id: DiskId) -> Option<&Disk> {
        self.disks.iter().find(|d| d.id == id)
    }
}

/// Parses a `<VM>` or `<VMM_DRIVER_ACTION_DATA>` document. Returns the VM and the trimmed XML of its `<VM>` element,
/// which the driver stores in the instance's configuration.
pub fn read(text: &str) -> Result<(Vm, String), DocumentError> {
    let document = parse(text)?;
    let root = document.root_element();
    let vm = if root.has_tag_name("VM") {
        root
    } else if root.has_tag_name("VMM_DRIVER_ACTION_DATA") {
        Element(Some(root)).child("VM").0.ok_or(DocumentError::Missing("VM"))?
    } else {
        return Err(DocumentError::Root(root.tag_name().name().chars().take(80).collect()));
    };
    Ok((parse_vm(Element(Some(vm)))?, trimmed_xml(vm, text)))
}

/// Returns the XML of a `<VM>` element without the user and context attributes that the driver never reads. These can
/// be megabytes long, and the engine includes the stored document in every response about the instance.
fn trimmed_xml(vm: roxmltree::Node<'_, '_>, text: &str) -> String {
    let section = |parent: &'static str| vm.descendants().find(move |n| n.has_tag_name(parent)).into_iter();
    let dropped = |parent: &'static str, is_read: fn(&str) -> bool| {
        let elements = section(parent).flat_map(|n| n.children()).filter(roxmltree::Node::is_element);
        elements.filter(move |n| !is_read(n.tag_name().name())).map(|n| n.range())
    };
    let user = dropped("USER_TEMPLATE", |name| name.starts_with("LXD_"));
    let context = dropped("CONTEXT", |name| matches!(name, "DISK_ID" | "TARGET"));
    let mut ranges: Vec<_> = user.chain(context).collect();
    ranges.sort_by_key(|r| r.start);
    let (mut kept, mut from) = (String::new(), vm.range().start);
    for range in ranges {
        kept.push_str(text.get(from..range.start).unwrap_or_default());
        from = range.end.max(from);
    }
    kept.push_str(text.get(from..vm.range().end).unwrap_or_default());
    kept
}

fn parse_vm(vm: Element<'_>) -> Result<Vm, DocumentError> {
    let template = vm.child("TEMPLATE");
    let user = vm.child("USER_TEMPLATE");
    let id: VmId = match (vm.value("ID")?, template.value("VMID")?) {
        (Some(a), Some(b)) if a != b => {
            return Err(DocumentError::TwoVms(format!("ID is {a}, VMID is {b}")));
        }
        (Some(id), _) | (None, Some(id)) => id,
        (None, None) => return Err(DocumentError::Missing("VM/ID")),
    };
    // DEPLOY_ID is empty until the first deploy.
    let name = vm.value("DEPLOY_ID")?.unwrap_or_else(|| InstanceName::for_vm(id));
    if let Some(other) = name.vm().filter(|other| *other != id) {
        return Err(DocumentError::TwoVms(format!("ID is {id}, DEPLOY_ID is one-{other}")));
    }
    for (name, what) in [("DISK", "disks"), ("NIC", "NICs"), ("PCI", "PCI devices")] {
        if template.children(name).count() > MAX_DEVICES {
            return Err(DocumentError::TooMany { what, limit: MAX_DEVICES });
        }
    }
    let disks = template.children("DISK").map(|d| Disk::parse(id, d)).collect::<Result<Vec<_>, _>>()?;
    let nics = template.children("NIC").map(Nic::parse).collect::<Result<Vec<_>, _>>()?;
    let context = Context::parse(template.child("CONTEXT"))?;
    let mut taken: Vec<DiskId> = disks.iter().map(|d| d.id).chain(context.iter().map(|c| c.disk)).collect();
    taken.sort_unstable();
    if let Some(duplicate) = taken.windows(2).find(|w| w[0] == w[1]) {
        return Err(DocumentError::Duplicate(format!("DISK_ID {}", duplicate[0])));
    }
    let mut taken: Vec<_> = nics.iter().map(|n| n.id).collect();
    taken.sort_unstable();
    if let Some(duplicate) = taken.windows(2).find(|w| w[0] == w[1]) {
        return Err(DocumentError::Duplicate(format!("NIC_ID {}", duplicate[0])));
    }
    let history = vm.child("HISTORY_RECORDS").children("HISTORY").map(|h| Ok((h.number("SEQ")?, h)));
    let newest = history.collect::<Result<Vec<_>, DocumentError>>()?.into_iter().max_by_key(|(seq, _)| *seq);
    Ok(Vm {
        id,
        name,
        label: vm.text("NAME").unwrap_or_default(),
        cpu: cpu(template)?,
        vcpu: positive(template, "VCPU")?,
        memory_mib: positive(template, "MEMORY")?,
        pinned_cpus: pinned_cpus(template)?,
        root: root_disk(template, &disks)?,
        disks,
        nics,
        pci: template.children("PCI").map(Pci::parse).collect::<Result<Vec<_>, _>>()?,
        context,
        graphics: template
            .children("GRAPHICS")
            .find(|g| g.text("TYPE").is_some_and(|t| t.eq_ignore_ascii_case("vnc")))
            .map(Graphics::parse)
            .transpose()?
            .flatten(),
        raw: template
            .children("RAW")
            .find(|r| {
                let kind = r.text("TYPE").unwrap_or_default();
                kind.eq_ignore_ascii_case("lxd") || kind.eq_ignore_ascii_case("incus")
            })
            .and_then(|r| r.text("DATA")),
        privileged: flag(user, "LXD_SECURITY_PRIVILEGED")?,
        nesting: flag(user, "LXD_SECURITY_NESTING")?,
        profile: user.text("LXD_PROFILE").map(profile).transpose()?,
        datastore: newest.map(|(_, h)| h.value("DS_ID")).transpose()?.flatten(),
    })
}

fn cpu(template: Element<'_>) -> Result<Option<f64>, DocumentError> {
    let Some(text) = template.text("CPU") else { return Ok(None) };
    match text.parse::<f64>() {
        Ok(cpu) if cpu > 0.0 && cpu <= MAX_CPU => Ok(Some(cpu)),
        _ => Err(IdError::new("CPU", &text, "a positive number").into()),
    }
}

fn positive(template: Element<'_>, name: &'static str) -> Result<Option<u64>, DocumentError> {
    match template.number(name)? {
        Some(0) => Err(IdError::new(name, "0", "a positive number").into()),
        other => Ok(other),
    }
}

fn flag(user: Element<'_>, name: &'static str) -> Result<Option<bool>, DocumentError> {
    let Some(text) = user.text(name) else { return Ok(None) };
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Ok(Some(true)),
        "false" | "no" | "0" => Ok(Some(false)),
        _ => Err(IdError::new(name, &text, "true or false").into()),
    }
}

/// Validates a profile name. The engines accept almost any name, but it must be safe to use in a URL path.
fn profile(name: String) -> Result<String, DocumentError> {
    if name.contains('/') || name.starts_with('.') || name.len() > 63 || name.chars().any(char::is_control) {
        return Err(IdError::new("LXD_PROFILE", &name, "a valid profile name").into());
    }
    Ok(name)
}

/// Collects the pinned CPUs of all NUMA_NODE sections. Each CPUS value is a list such as `0,4` or `0-3`.
fn pinned_cpus(template: Element<'_>) -> Result<Vec<u32>, DocumentError> {
    // Any user can set TOPOLOGY/NODE_AFFINITY. CPUS then lists every CPU of the host's NUMA node
    // (`HostShareNUMA::make_affined_topology`), and the guest would get all of them.
    if template.child("TOPOLOGY").text("PIN_POLICY").is_some_and(|policy| policy.eq_ignore_ascii_case("none"))
    {
        return Ok(Vec::new());
    }
    let mut ranges = Vec::new();
    for node in template.children("NUMA_NODE") {
        let Some(text) = node.text("CPUS") else { continue };
        let error = || IdError::new("NUMA_NODE/CPUS", &text, "a CPU list such as 0,4 or 0-3");
        for part in text.split(',').map(str::trim) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let number = |t: &str| t.parse::<u16>().map(u32::from).map_err(|_| error());
            let (first, last) = (number(first)?, number(last)?);
            if first > last {
                return Err(error().into());
            }
            ranges.push((first, last));
        }
    }
    // Expand each CPU only once, however many ranges contain it.
    ranges.sort_unstable();
    let mut cpus: Vec<u32> = Vec::new();
    for (first, last) in ranges {
        let next = cpus.last().map_or(0, |highest| highest + 1);
        cpus.extend(first.max(next)..=last);
    }
    Ok(cpus)
}

/// Selects the root disk. This is the first disk in OS/BOOT, which is a list such as `disk10,nic0,disk2`. If OS/BOOT
/// names no disk, the first non-swap disk is used.
fn root_disk(template: Element<'_>, disks: &[Disk]) -> Result<Option<DiskId>, DocumentError> {
    let boot = template.child("OS").text("BOOT").unwrap_or_default();
    for entry in boot.split(',').map(str::trim) {
        if let Some(number) = entry.strip_prefix("disk") {
            let id: DiskId = number.parse()?;
            if !disks.iter().any(|d| d.id == id && !d.is_swap()) {
                return Err(IdError::new("OS/BOOT", entry, "one of the VM's non-swap disks").into());
            }
            return Ok(Some(id));
        }
    }
    Ok(disks.iter().find(|d| !d.is_swap()).map(|d| d.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_template(template: &str) -> Result<Vm, DocumentError> {
        read(&format!("<VM><ID>7</ID><TEMPLATE>{template}</TEMPLATE></VM>")).map(|(vm, _)| vm)
    }

    #[test]
    fn overlapping_cpu_ranges_are_expanded_once() {
        let pinned = |cpus: &str| {
            with_template(&format!("<NUMA_NODE><CPUS>{cpus}</CPUS></NUMA_NODE>")).unwrap().pinned_cpus
        };
        assert_eq!(pinned("7,2-4,0,3,3-5"), [0, 2, 3, 4, 5, 7]);
        // Expanding each of these ranges would take 26 GB.
        assert_eq!(pinned(&["0-65535"].repeat(100_000).join(",")).len(), 65_536);
    }

    #[test]
    fn affinity_to_a_numa_node_pins_no_cpus() {
        let pinned = |policy: &str| {
            let topology = format!("<TOPOLOGY><PIN_POLICY>{policy}</PIN_POLICY></TOPOLOGY>");
            with_template(&(topology + "<NUMA_NODE><CPUS>0,1</CPUS></NUMA_NODE>")).unwrap().pinned_cpus
        };
        assert_eq!([pinned("NONE"), pinned("THREAD")], [vec![], vec![0, 1]]);
    }

    #[test]
    fn a_swap_disk_on_ceph_needs_no_source() {
        let swap = "<DISK><DISK_ID>1</DISK_ID><TYPE>swap</TYPE><DISK_TYPE>RBD</DISK_TYPE></DISK>";
        assert!(with_template(swap).unwrap().disks[0].is_swap());
    }

    #[test]
    fn devices_are_limited() {
        let disks =
            |count| (0..count).map(|n| format!("<DISK><DISK_ID>{n}</DISK_ID></DISK>")).collect::<String>();
        assert_eq!(with_template(&disks(MAX_DEVICES)).unwrap().disks.len(), MAX_DEVICES);
        let error = with_template(&disks(MAX_DEVICES + 1)).unwrap_err();
        assert_eq!(error.to_string(), "the VM document has more than 1024 disks");
    }

    #[test]
    fn trimmed_document_is_small_and_parses_to_the_same_vm() {
        let large = "x".repeat(100_000);
        let text = format!(
            "<VM><ID>7</ID><TEMPLATE><DISK><DISK_ID>0</DISK_ID></DISK><CONTEXT><DISK_ID>1</DISK_ID><START_SCRIPT>{large}\
             </START_SCRIPT><TARGET>hda</TARGET></CONTEXT></TEMPLATE><USER_TEMPLATE><A><B>{large}</B></A>\
             <LXD_SECURITY_NESTING>yes</LXD_SECURITY_NESTING><C/></USER_TEMPLATE></VM>"
        );
        let (vm, kept) = read(&text).unwrap();
        assert!(kept.len() < 400, "{kept}");
        assert_eq!(read(&kept).unwrap(), (vm, kept));
    }
}
