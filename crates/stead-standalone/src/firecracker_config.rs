//! Converts a Firecracker configuration file (`firecracker --config-file`) to a machine file.
//!
//! Settings that have no equivalent are reported, not approximated. This module does no I/O.

use crate::error::StandaloneError;
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, net::Ipv4Addr, path::PathBuf};
use stead_core::{
    Bytes, MacAddress, Memory, SpecError,
    rate_limit::{Limits, Rate},
    text,
};
use stead_spec::{
    MachineFile,
    machine::{Cpus, DiskArg, NicArg, NicKind, RngArg},
};

/// The result of a conversion.
#[derive(Debug)]
pub struct Imported {
    /// The converted machine file. Its paths are copied unchanged from the Firecracker configuration.
    pub file: MachineFile,
    /// Human-readable descriptions of the settings that were not converted.
    pub unsupported: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct VmConfig {
    boot_source: BootSource,
    #[serde(default)]
    drives: Vec<Drive>,
    machine_config: Option<MachineConfig>,
    #[serde(default)]
    network_interfaces: Vec<Interface>,
    entropy: Option<Entropy>,
    balloon: Option<Balloon>,
    vsock: Option<Vsock>,
    mmds_config: Option<MmdsConfig>,
    #[serde(flatten)]
    others: UnknownKeys,
}

#[derive(Deserialize)]
struct BootSource {
    kernel_image_path: PathBuf,
    initrd_path: Option<PathBuf>,
    boot_args: Option<String>,
}

#[derive(Deserialize)]
struct MachineConfig {
    vcpu_count: u32,
    mem_size_mib: u64,
    #[serde(flatten)]
    others: UnknownKeys,
}

#[derive(Deserialize)]
struct Entropy {
    rate_limiter: Option<RateLimiter>,
}

#[derive(Deserialize)]
struct Balloon {
    amount_mib: u64,
    // Ignored: Stead's balloon always deflates on OOM and collects no statistics.
    #[serde(rename = "deflate_on_oom")]
    _deflate_on_oom: Option<bool>,
    #[serde(rename = "stats_polling_interval_s")]
    _interval: Option<u64>,
    #[serde(flatten)]
    others: UnknownKeys,
}

#[derive(Deserialize)]
struct Vsock {
    guest_cid: u32,
    uds_path: PathBuf,
}

#[derive(Deserialize)]
struct MmdsConfig {
    version: Option<String>,
    ipv4_address: Option<Ipv4Addr>,
}

#[derive(Clone, Copy, Deserialize)]
struct RateLimiter {
    bandwidth: Option<TokenBucket>,
    ops: Option<TokenBucket>,
}

#[derive(Clone, Copy, Deserialize)]
struct TokenBucket {
    size: u64,
    one_time_burst: Option<u64>,
    refill_time: u64,
}

/// Converts a rate limiter. As in Firecracker, a bucket with zero size or zero refill time is unlimited.
fn limits(limiter: Option<RateLimiter>) -> Limits {
    let rate = |bucket: Option<TokenBucket>| {
        let TokenBucket { size, one_time_burst, refill_time } = bucket?;
        let rate = Rate { amount: size, period_ms: refill_time, burst: one_time_burst.unwrap_or_default() };
        (size > 0 && refill_time > 0).then_some(rate)
    };
    limiter.map_or(Limits::default(), |all| Limits { bytes: rate(all.bandwidth), ops: rate(all.ops) })
}

#[derive(Deserialize)]
struct Drive {
    drive_id: String,
    path_on_host: Option<PathBuf>,
    #[serde(default)]
    is_root_device: bool,
    partuuid: Option<String>,
    #[serde(default)]
    is_read_only: Option<bool>,
    // Ignored: guest flushes always reach the disk.
    #[serde(rename = "cache_type")]
    _cache_type: Option<Value>,
    io_engine: Option<String>,
    rate_limiter: Option<RateLimiter>,
    #[serde(flatten)]
    others: UnknownKeys,
}

#[derive(Deserialize)]
struct Interface {
    iface_id: String,
    host_dev_name: String,
    guest_mac: Option<MacAddress>,
    mtu: Option<u16>,
    rx_rate_limiter: Option<RateLimiter>,
    tx_rate_limiter: Option<RateLimiter>,
    #[serde(flatten)]
    others: UnknownKeys,
}

/// Keys that have no equivalent in a machine file.
type UnknownKeys = BTreeMap<String, Value>;

/// Firecracker-specific kernel arguments that would hide devices on other backends.
const FIRECRACKER_ONLY_ARGS: [&str; 1] = ["pci=off"];
/// The guest's vsock context ID.
const GUEST_CID: u32 = 3;
/// The address of the metadata service.
const MMDS: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

/// The maximum memory size, 64 TiB, which is more than Linux can use (`MAXMEM`).
const MAX_MIB: u64 = 64 << 20;

/// Converts the Firecracker configuration in `json`. `name` is the file name used in errors.
///
/// # Errors
/// Fails with the line number if the configuration is invalid.
pub fn import(name: &str, json: &str) -> Result<Imported, SpecError> {
    let mut config: VmConfig = text::from_json(name, json)?;
    let mut unsupported = Vec::new();
    let mut report_unknown = |of: &str, others: &UnknownKeys| {
        let set = others.iter().filter(|(_, value)| is_set(value));
        unsupported.extend(set.map(|(key, _)| format!("{key}{of}")));
    };
    report_unknown("", &config.others);
    let (mut cpus, mut memory) = (1, 128);
    if let Some(machine) = &config.machine_config {
        (cpus, memory) = (machine.vcpu_count, machine.mem_size_mib);
        if memory > MAX_MIB {
            let reason = format!("{memory} MiB exceeds the maximum memory size");
            return Err(SpecError::for_json_key(name, json, "mem_size_mib", reason));
        }
        report_unknown(" of the machine", &machine.others);
    }
    let mut nics = Vec::new();
    for interface in config.network_interfaces {
        report_unknown(&format!(" of interface {}", interface.iface_id), &interface.others);
        nics.push(NicArg {
            kind: NicKind::Tap(interface.host_dev_name),
            mac: interface.guest_mac,
            mtu: interface.mtu,
            rx: limits(interface.rx_rate_limiter),
            tx: limits(interface.tx_rate_limiter),
            address: None,
            has_metadata: false,
        });
    }
    if let Some(balloon) = &config.balloon {
        report_unknown(" of the balloon", &balloon.others);
    }
    let given = config.boot_source.boot_args.unwrap_or_default();
    let mut words: Vec<String> = given.split_ascii_whitespace().map(str::to_owned).collect();
    // The root device must be the first disk.
    config.drives.sort_by_key(|drive| !drive.is_root_device);
    let mut disks = Vec::new();
    for drive in config.drives {
        report_unknown(&format!(" of drive {}", drive.drive_id), &drive.others);
        let Some(path) = drive.path_on_host else { continue };
        let read_only = drive.is_read_only.unwrap_or_default();
        if drive.is_root_device && !words.iter().any(|word| word.starts_with("root=")) {
            let root = drive.partuuid.map_or("/dev/vda".to_owned(), |id| format!("PARTUUID={id}"));
            // Put these arguments first, because anything after `--` is passed to init.
            words.splice(0..0, [format!("root={root}"), if read_only { "ro" } else { "rw" }.to_owned()]);
        }
        let is_async = drive.io_engine.is_some_and(|engine| engine == "Async");
        disks.push(DiskArg {
            path,
            read_only,
            limits: limits(drive.rate_limiter),
            is_async,
            has_backing: false,
        });
    }
    if let Some(Vsock { guest_cid, .. }) = config.vsock.as_ref().filter(|vsock| vsock.guest_cid != GUEST_CID)
    {
        unsupported.push(format!("guest_cid {guest_cid} of the vsock (Stead always uses {GUEST_CID})"));
    }
    if let Some(MmdsConfig { version, ipv4_address }) = config.mmds_config {
        unsupported.push("the contents of mmds-config (set `metadata: FILE.json`)".to_owned());
        if version.is_none_or(|version| version != "V2") {
            unsupported.push("version V1 of mmds-config (guests must use a V2 session token)".to_owned());
        }
        unsupported.extend(
            ipv4_address
                .filter(|address| *address != MMDS)
                .map(|address| format!("ipv4_address {address} of mmds-config (Stead always uses {MMDS})")),
        );
    }
    let entropy = config.entropy.map(|entropy| limits(entropy.rate_limiter));
    if entropy.is_some_and(|limits| limits.ops.is_some()) {
        unsupported.push("ops of the entropy device's rate_limiter".to_owned());
    }
    let is_firecracker_only = |word: &String| FIRECRACKER_ONLY_ARGS.contains(&word.as_str());
    unsupported.extend(
        words.extract_if(.., |word| is_firecracker_only(word)).map(|word| format!("{word} of boot_args")),
    );
    let file = MachineFile {
        kernel: Some(config.boot_source.kernel_image_path),
        initrd: config.boot_source.initrd_path,
        cmdline: Some(words.join(" ")).filter(|line| !line.is_empty()),
        cpus: Some(Cpus::Number(cpus)),
        memory: Some(Memory::Amount(Bytes::mib(memory))),
        disks,
        nics: Some(nics),
        rng: entropy.and_then(|limits| limits.bytes).map(RngArg::Limited),
        balloon: config.balloon.map(|balloon| Bytes::mib(balloon.amount_mib)),
        vsock: config.vsock.map(|vsock| vsock.uds_path),
        ..MachineFile::default()
    };
    Ok(Imported { file, unsupported })
}

/// Returns whether a value differs from Firecracker's default.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(word) => word != "None",
        Value::Array(all) => !all.is_empty(),
        Value::Object(all) => !all.is_empty(),
        _ => true,
    }
}

/// Serialises a machine file as YAML.
pub fn to_yaml(file: &MachineFile) -> Result<String, StandaloneError> {
    serde_saphyr::to_string(file).map_err(|e| StandaloneError::Serialize(e.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_becomes_a_machine_file() {
        let config = r#"{
            "boot-source": {"kernel_image_path": "vmlinux", "boot_args": "console=ttyS0 reboot=k pci=off", "initrd_path": null},
            "drives": [
                {"drive_id": "data", "path_on_host": "data.img", "is_root_device": false, "is_read_only": false,
                 "rate_limiter": {"ops": {"size": 10, "refill_time": 100}}, "io_engine": "Async"},
                {"drive_id": "root", "path_on_host": "root.ext4", "is_root_device": true, "is_read_only": true, "partuuid": null},
                {"drive_id": "shared", "is_root_device": false, "socket": "vhost.sock"}
            ],
            "machine-config": {"vcpu_count": 2, "mem_size_mib": 1024, "smt": false, "huge_pages": "None", "track_dirty_pages": true},
            "network-interfaces": [{"iface_id": "1", "host_dev_name": "tap0", "guest_mac": "06:00:c0:a8:00:02",
                "mtu": 1400, "rx_rate_limiter": null, "tx_rate_limiter": {"bandwidth": {"size": 1048576, "refill_time": 100}, "ops": {"size": 0, "refill_time": 0}}}],
            "balloon": {"amount_mib": 64, "deflate_on_oom": false, "stats_polling_interval_s": 0, "free_page_reporting": true},
            "entropy": {"rate_limiter": {"bandwidth": {"size": 1024, "refill_time": 1000, "one_time_burst": 4096}}},
            "mmds-config": {"version": "V1", "network_interfaces": ["1"], "ipv4_address": "169.254.170.2"},
            "vsock": {"guest_cid": 7, "uds_path": "v.sock"}, "pmem": [], "metrics": {"metrics_path": "m"}
        }"#;
        let Imported { file, unsupported: left_out } = import("vm.json", config).unwrap();
        insta::assert_snapshot!(to_yaml(&file).unwrap(), @r#"
        kernel: vmlinux
        cmdline: root=/dev/vda ro console=ttyS0 reboot=k
        backend: auto
        cpus: 2
        memory: 1GiB
        disks:
        - root.ext4:ro
        - data.img:rw:ops=10/100ms:async
        nics:
        - tap0/06:00:c0:a8:00:02:tx=1MiB/100ms:mtu=1400
        rng: 1KiB/s+4KiB
        balloon: 64MiB
        vsock: v.sock
        "#);
        assert_eq!(
            left_out,
            [
                "metrics",
                "track_dirty_pages of the machine",
                "free_page_reporting of the balloon",
                "socket of drive shared",
                "guest_cid 7 of the vsock (Stead always uses 3)",
                "the contents of mmds-config (set `metadata: FILE.json`)",
                "version V1 of mmds-config (guests must use a V2 session token)",
                "ipv4_address 169.254.170.2 of mmds-config (Stead always uses 169.254.169.254)",
                "pci=off of boot_args"
            ]
        );
        assert!(file.check().is_ok());
        assert_eq!(MachineFile::from_yaml("m", &to_yaml(&file).unwrap()).unwrap().disks, file.disks);
    }

    #[test]
    fn invalid_config_is_rejected_with_line_number() {
        let refused = |text: &str| import("vm.json", text).unwrap_err().to_string();
        assert!(refused("{\n\"drives\": []\n}").contains("boot-source"));
        assert!(
            refused("{\n\"boot-source\": 7}").starts_with("vm.json:2"),
            "{}",
            refused("{\n\"boot-source\": 7}")
        );
    }
}
