//! Fetches the node spec and the overlays of a netbooted bare-metal machine from `stead cluster serve`, and stores the
//! spec on the data disk.
//!
//! The kernel and initrd arrive over plain HTTP, which anyone on the network can read. The spec contains keys, so it is
//! fetched over TLS with a one-time token. Overlays may contain secrets too, so they are fetched over TLS with proof of
//! the key in the spec. docs/guides/bare-metal.md describes the threat model.

mod client;

use crate::{
    boot::first_stage,
    data_disk::{self, Detection, STORED_SPEC, Scanner},
    disks::{self, RESERVED},
    handle::Handle,
    hardware,
    state::{BootState, SpecText, Upper},
    sys::{blocking::blocking, files, mounts, reaper::Reaper},
};
use client::{Client, FetchError, digest};
use std::{fs, io, path::Path};
use stead_os::{PathContext, mountinfo::Mount};
use stead_spec::{
    metal::Ticket,
    node::{NodeSpec, RootUpper},
};

/// A directory in memory, which is no longer reachable once the root has been replaced.
const OVERLAY_DIR: &str = "/run/stead";

/// Fetches the spec and the overlays of a bare-metal machine that has no spec, selects its data disk and waits for its
/// NICs. Failures are recorded in `state`.
pub async fn acquire_spec_and_disk(state: &mut BootState, reaper: &Reaper) {
    let Some(metal) = state.metal.clone() else { return };
    let mut scanner = Scanner::default();
    data_disk::rescan(&mut scanner, reaper).await;
    if let Some((ticket, lease)) = metal.ticket.filter(|_| state.spec.is_none()) {
        hardware::await_nics(&[lease.mac], state, reaper).await;
        let mut client = Client::new(&ticket, lease);
        let fetched = match obtain(state, &ticket, &mut client, &mut scanner, reaper).await {
            Ok(text) => {
                adopt(state, text.clone());
                add_overlays(state, &ticket, &mut client, &text).await.map_err(|e| ("the overlays", e))
            }
            Err(e) => Err(("the node spec", e)),
        };
        client.disconnect().await;
        if let Err((what, e)) = fetched {
            let reason = stead_os::chain(&e);
            state.rescue.get_or_insert(format!("cannot get {what} from {}: {reason}", ticket.server));
        }
    }
    data_disk::select(state, scanner, reaper).await;
    persist_root(state);
    let interfaces = state.spec.iter().flat_map(|spec| &spec.network.interfaces);
    let macs: Vec<_> = interfaces.filter_map(|interface| interface.mac).collect();
    hardware::await_nics(&macs, state, reaper).await;
}

/// Returns the spec from the data disk or, failing that, from the server. Disks are checked first because the token for
/// the server can be used only once.
async fn obtain(
    state: &mut BootState,
    ticket: &Ticket,
    client: &mut Client<'_>,
    scanner: &mut Scanner,
    reaper: &Reaper,
) -> Result<String, FetchError> {
    let wait = data_disk::arguments()?.wait;
    let rules = data_disk::rules(None);
    let rule = data_disk::data_rule(&rules);
    if let Some(rule) = rule {
        scanner.set_label(&rule.label);
        state.event(&format!("waiting up to {} s for a disk with the node spec", wait.as_secs()));
    }
    let mut fetch_error = None;
    loop {
        if let Some(text) = scanner.specs().find(|text| digest(text) == ticket.spec) {
            state.event("node spec found on the disk");
            return Ok(text.clone());
        }
        let detection = scanner.detection(wait);
        // A data disk that holds a different spec usually means that the spec has changed.
        let is_outdated = detection == Detection::Settled && scanner.has_state();
        let should_fetch = rule.is_none() || is_outdated || detection == Detection::TimedOut;
        match fetch_error {
            Some(e) if detection == Detection::TimedOut => return Err(e),
            None if should_fetch => match client.claim(scanner.specs()).await {
                Ok(text) => {
                    state.event("node spec received");
                    return Ok(text);
                }
                Err(e) => fetch_error = Some(e),
            },
            _ => {}
        }
        data_disk::rescan(scanner, reaper).await;
    }
}

fn adopt(state: &mut BootState, text: String) {
    match NodeSpec::from_json("node.json", &text) {
        Ok(spec) => {
            state.spec = Some(spec);
            state.fetched_spec = Some(SpecText(text));
        }
        Err(e) => {
            state.rescue.get_or_insert(e.to_string());
        }
    }
}

/// Downloads the overlays into memory, and switches to a root that includes them. Nothing has been started yet.
async fn add_overlays(
    state: &mut BootState,
    ticket: &Ticket,
    client: &mut Client<'_>,
    spec: &str,
) -> Result<(), FetchError> {
    if ticket.overlays == 0 || state.rescue.is_some() {
        return Ok(());
    }
    let mut overlays = Vec::new();
    for index in 0..ticket.overlays {
        let path = Path::new(OVERLAY_DIR).join(format!("overlay{index}"));
        client.overlay(index, spec, &path).await?;
        if let Some(keys) = &mut state.layer_keys {
            *keys += &format!("\n{}", digest(fs::read(&path).at("read", &path)?));
        }
        overlays.push(path);
    }
    state.event("overlays received");
    if let Err(e) = first_stage::add_layers(state, &overlays) {
        state.rescue = Some(format!("cannot apply the overlays: {}", stead_os::chain(&e)));
    }
    Ok(())
}

/// Switches to a root on the data disk, if the fetched spec asks for one. Nothing has been started yet.
fn persist_root(state: &mut BootState) {
    let is_wanted = state.spec.as_ref().is_some_and(|spec| spec.root != RootUpper::Tmpfs);
    if !is_wanted || state.fetched_spec.is_none() || state.rescue.is_some() {
        return;
    }
    let Some(device) = state.metal.as_ref().and_then(|metal| metal.data.clone()) else {
        return state.rescue = Some("`persistent_root` needs a data disk, but none was found".to_owned());
    };
    let reserved = fs::read(RESERVED).unwrap_or_default();
    // This blocks the reaper's thread, so it can wait for its own mkfs.
    if let Err(e) = first_stage::replace_root(state, Upper::Disk(device)) {
        state.rescue = Some(format!("cannot mount the persistent root: {}", stead_os::chain(&e)));
    } else if let Err(e) = files::replace(Path::new(RESERVED), &reserved) {
        state.rescue = Some(format!("cannot publish the list of disks: {e}"));
    }
}

/// Stores a fetched spec on the mounted data disk, so that later boots do not need to fetch it.
pub async fn store(state: &BootState, handle: &Handle) {
    let Some(SpecText(text)) = state.fetched_spec.clone() else { return };
    let disk = state.metal.as_ref().and_then(|metal| metal.data.clone());
    let holds_root = matches!(state.upper, Some(Upper::Disk(_)));
    match blocking(move || disk.map_or(Ok(false), |disk| write_spec(&disk, holds_root, &text))).await {
        Ok(true) => {}
        Ok(false) => handle.warn(
            "no data disk to store the node spec on: the next boot must fetch it again, but the server \
             hands it out only once",
        ),
        Err(e) => handle.warn(format!("cannot store the node spec: {e}")),
    }
}

/// Writes the spec to the disk's filesystem. Returns `false` if the disk is not mounted.
fn write_spec(disk: &Path, holds_root: bool, text: &str) -> io::Result<bool> {
    let disk = fs::canonicalize(disk)?;
    // Skip bind mounts of its subdirectories.
    let is_disk_root = |mount: &Mount| {
        mount.root == Path::new("/") && fs::canonicalize(&mount.source).is_ok_and(|source| source == disk)
    };
    let mounted = mounts::current().into_iter().find(is_disk_root).map(|mount| mount.at);
    let at = match mounted {
        Some(at) => at,
        None if holds_root => disks::mount_root_disk(&disk)?.to_owned(),
        None => return Ok(false),
    };
    files::replace(&at.join(STORED_SPEC), text.as_bytes())?;
    Ok(true)
}
