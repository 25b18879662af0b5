//! Selects the data disk of a bare-metal machine once the node spec is known and device detection has settled.
//!
//! [`scan`] probes the disks and [`choice`] decides. This module waits for the decision and links the disk as
//! `/dev/disk/by-serial/data`. Formatting and mounting are left to the `disks` module.

mod choice;
mod scan;

pub use choice::Detection;
pub use scan::{STORED_SPEC, Scanner};

use crate::{
    disks::{self, BY_SERIAL, RESERVED},
    hardware,
    state::BootState,
    sys::{blocking::blocking, files, reaper::Reaper},
};
use choice::{Choice, Disk, Refusal, Requirements, allows_diskless_engine, choose};
use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::text;
use stead_spec::{
    DATA_SERIAL, DiskRole, NodeSpec,
    metal::cmdline::{CmdlineError, DiskArguments},
    node::{DATA_LABEL, RootUpper, SYSTEM_SPEC_PATH},
    recipe::{DiskMatch, DiskRule, SystemSpec},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Parses the disk arguments on the kernel command line.
pub fn arguments() -> Result<DiskArguments, CmdlineError> {
    DiskArguments::parse(&fs::read_to_string("/proc/cmdline").unwrap_or_default())
}

/// Returns the image's disk rules. If the node spec is known, its rules are merged in.
pub fn rules(spec: Option<&NodeSpec>) -> Vec<DiskRule> {
    let image = fs::read_to_string(SYSTEM_SPEC_PATH).ok();
    let image: SystemSpec =
        image.and_then(|json| text::from_json(SYSTEM_SPEC_PATH, &json).ok()).unwrap_or_default();
    match spec {
        Some(spec) => image.merged(&spec.system).disks,
        None => image.disks,
    }
}

/// Returns the rule that mounts the data disk.
pub fn data_rule(rules: &[DiskRule]) -> Option<&DiskRule> {
    let by_serial =
        rules.iter().find(|rule| matches!(&rule.matches, DiskMatch::Serial(serial) if serial == DATA_SERIAL));
    by_serial.or_else(|| rules.iter().find(|rule| matches!(rule.matches, DiskMatch::LabelOrFirstBlank(_))))
}

fn requirements(
    spec: &NodeSpec,
    rules: &[DiskRule],
    arguments: &DiskArguments,
    disks: &[Disk],
) -> Requirements {
    let with_role = |role| arguments.disks.iter().filter(move |disk| disk.role == role);
    let data = with_role(DiskRole::Data).next();
    let root = match &spec.root {
        RootUpper::Disk(serial) if serial != DATA_SERIAL => Some(serial.clone()),
        _ => None,
    };
    // In a VM, a disk can have `data` as its actual serial number.
    let literal = disks.iter().filter_map(|disk| disk.serial.clone()).find(|serial| serial == DATA_SERIAL);
    let pool = spec.engine.as_ref().and_then(|engine| engine.storage_disk.clone());
    let of_rule = |rule: &DiskRule| match &rule.matches {
        DiskMatch::Serial(serial) if serial != DATA_SERIAL => Some(serial.clone()),
        DiskMatch::Device(path) => disks.iter().find(|disk| disk.device == Path::new(path))?.serial.clone(),
        _ => None,
    };
    Requirements {
        data: root.or(data.filter(|disk| !disk.is_any()).map(|disk| disk.serial.clone())).or(literal),
        needs_data: data.is_some(),
        size: data.map_or(0, |disk| disk.size),
        declared: (with_role(DiskRole::Storage).chain(with_role(DiskRole::Other)))
            .map(|disk| disk.serial.clone())
            .filter(|serial| Some(serial) != pool.as_ref())
            .collect(),
        pool,
        optional: rules.iter().filter_map(of_rule).collect(),
        history: arguments.history,
    }
}

/// Returns warnings about differences between the declared and the actual disks.
fn warnings(
    disks: &[Disk],
    required: &Requirements,
    arguments: &DiskArguments,
    chosen: Option<&Disk>,
) -> Vec<String> {
    let mut warnings: Vec<String> =
        required.absent(disks).map(|serial| format!("no disk has the serial number {serial}")).collect();
    for named in &arguments.disks {
        let disk = match named.role {
            DiskRole::Data => chosen,
            _ => disks.iter().find(|disk| disk.serial.as_ref() == Some(&named.serial)),
        };
        if let Some(disk) = disk.filter(|disk| !disk.is_large_enough(named.size)) {
            warnings.push(format!(
                "{disk} has {} MiB, but the cluster file specifies {} MiB",
                disk.size >> 20,
                named.size >> 20
            ));
        }
    }
    if let Some(disk) = chosen.filter(|disk| required.reserves(disk)) {
        warnings.push(format!(
            "{disk} is reserved in the cluster file, but remains the data disk because it already holds \
             this node's state: reserve another disk instead"
        ));
    }
    if let (Some(disk), Some(named)) = (chosen, &required.data)
        && disk.serial.as_ref() != Some(named)
    {
        warnings.push(format!("the data disk is {disk}, but the cluster file specifies {named}"));
    }
    warnings
}

/// No data disk can be chosen safely.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error(transparent)]
    Arguments(#[from] CmdlineError),
    #[error(transparent)]
    Refused(Box<Refusal>),
}

/// Selects the disk for a persistent root during the first stage. Fails if no disk can be chosen safely.
pub fn select_for_root(spec: &NodeSpec) -> Result<Option<PathBuf>, SelectError> {
    let arguments = arguments()?;
    let (mut scanner, mut loader) = (Scanner::default(), hardware::Loader::new());
    loop {
        loader.load();
        scanner.scan();
        let disks = scanner.disks(spec);
        let required = requirements(spec, &spec.system.disks, &arguments, &disks);
        match choose(&disks, &required, scanner.detection(arguments.wait)) {
            Choice::Wait => std::thread::sleep(POLL_INTERVAL),
            Choice::Use(disk) | Choice::Format(disk) => return Ok(Some(disk.device)),
            Choice::Diskless => return Ok(None),
            Choice::Refuse(reason) => return Err(SelectError::Refused(reason.into())),
        }
    }
}

/// Waits for one poll interval and scans again. If new devices appeared, loads their drivers from the root filesystem.
pub async fn rescan(scanner: &mut Scanner, reaper: &Reaper) {
    tokio::time::sleep(POLL_INTERVAL).await;
    let mut moved = std::mem::take(scanner);
    let has_new_devices;
    (has_new_devices, *scanner) = blocking(move || (moved.scan(), moved)).await;
    if has_new_devices {
        hardware::load_drivers(reaper).await;
    }
}

/// Waits for the machine's disks during the second stage and selects the data disk, unless the first stage already did.
/// A node with an engine enters rescue mode if its state may be on a disk that cannot be used.
pub async fn select(state: &mut BootState, mut scanner: Scanner, reaper: &Reaper) {
    let (Some(spec), Some(metal), None) = (state.spec.clone(), state.metal.clone(), &state.rescue) else {
        return;
    };
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(e) => return state.rescue = Some(e.to_string()),
    };
    let rules = rules(Some(&spec));
    // A node that booted from a disk keeps its state on that disk.
    let label = data_rule(&rules).map(|rule| rule.label.as_str());
    let label = label.or((spec.root != RootUpper::Tmpfs).then_some(DATA_LABEL));
    let label = label.filter(|_| metal.slots.is_none() && metal.data.is_none());
    if let Some(label) = label {
        scanner.set_label(label);
        state.event(&format!("waiting up to {} s for the data disk", arguments.wait.as_secs()));
    }
    let (disks, required, choice) = loop {
        rescan(&mut scanner, reaper).await;
        let (disks, detection) = (scanner.disks(&spec), scanner.detection(arguments.wait));
        let required = requirements(&spec, &rules, &arguments, &disks);
        let choice = match label {
            Some(_) => choose(&disks, &required, detection),
            None if detection != Detection::TimedOut && required.absent(&disks).next().is_some() => {
                Choice::Wait
            }
            None => Choice::Diskless,
        };
        if choice != Choice::Wait {
            break (disks, required, choice);
        }
    };
    let lacks_disk = metal.data.is_none() && (label.is_some() || metal.slots.is_some());
    let needs_disk = spec.engine.is_some() && !allows_diskless_engine(&required, arguments.wait);
    let choice = match choice {
        Choice::Diskless if lacks_disk && needs_disk => Choice::Refuse(Refusal::EngineInMemory),
        choice => choice,
    };
    let (chosen, refusal): (Option<&Disk>, Option<&Refusal>) = match &choice {
        Choice::Use(disk) | Choice::Format(disk) => (Some(disk), None),
        Choice::Refuse(reason) => (None, Some(reason)),
        Choice::Wait | Choice::Diskless => (None, None),
    };
    warnings(&disks, &required, &arguments, chosen).into_iter().for_each(|warning| state.warn(warning));
    if let (Some(named), Some(_)) = (&required.data, &metal.slots) {
        state.warn(format!(
            "{named} is not used as the data disk: this node keeps its state on its boot disk"
        ));
    }
    let reserved =
        disks.iter().filter(|disk| refusal.is_some() || required.reserves(disk) && Some(*disk) != chosen);
    if let Err(e) = publish(chosen, reserved) {
        return state.rescue = Some(format!("cannot publish the list of disks: {e}"));
    }
    if let (Some(disk), Some(metal)) = (chosen, &mut state.metal) {
        metal.data = Some(disk.device.clone());
        state.event(&format!("the data disk is {disk}"));
    }
    match refusal {
        Some(reason) if spec.engine.is_some() => state.rescue = Some(reason.to_string()),
        Some(reason) => state.warn(reason.to_string()),
        None => {}
    }
}

/// Links the data disk and any disks that appeared after the first stage, and writes [`RESERVED`].
fn publish<'a>(data: Option<&Disk>, reserved: impl Iterator<Item = &'a Disk>) -> io::Result<()> {
    let list: String = reserved.map(|disk| format!("{}\n", disk.device.display())).collect();
    files::replace(Path::new(RESERVED), list.as_bytes())?;
    for (serial, device) in disks::serials(Path::new(scan::SYS_BLOCK)) {
        if serial != DATA_SERIAL && !serial.contains('/') {
            // Most links exist already.
            let _ = symlink(device, Path::new(BY_SERIAL).join(serial));
        }
    }
    data.map_or(Ok(()), |disk| symlink(&disk.device, Path::new(BY_SERIAL).join(DATA_SERIAL)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spec_the_image_and_the_kernel_arguments_reserve_disks() {
        let spec = r#"{"schema":1,"cluster":"c","name":"n1",
            "engine":{"kind":"incus","role":"init","address":"10.0.0.2:8443","bridge":"br0","storage_disk":"POOL"},
            "system":{"disks":[{"name":"logs","match":{"serial":"LOGS"},"filesystem":"ext4","label":"logs"}]}}"#;
        let spec = NodeSpec::from_json("n", spec).unwrap();
        let arguments =
            DiskArguments::parse("stead.disk=other:MINE stead.disk=data:data:4294967296 stead.state=new")
                .unwrap();
        let disks = ["POOL", "LOGS", "MINE", "FREE"].map(|serial| Disk {
            device: format!("/dev/{serial}").into(),
            serial: Some(serial.to_owned()),
            size: 1 << 30,
            content: choice::Content::Blank,
        });
        let required = requirements(&spec, &spec.system.disks, &arguments, &disks);
        assert_eq!(choose(&disks, &required, Detection::TimedOut), Choice::Format(disks[3].clone()));
        assert_eq!(
            warnings(&disks, &required, &arguments, Some(&disks[3])),
            ["/dev/FREE (serial FREE) has 1024 MiB, but the cluster file specifies 4096 MiB"]
        );
    }
}
