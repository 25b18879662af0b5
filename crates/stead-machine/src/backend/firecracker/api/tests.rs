use super::*;
use crate::{
    Accelerator,
    machine::{Extras, NodeFiles, Owner},
    stored::tests::machine,
};
use stead_core::Bytes;
use stead_spec::{Backend, machine::ConsoleRate};
use stead_testkit::firecracker::validate;

const OLD: Version = Version::OLDEST;
const NEW: Version = Version::NEWEST;

fn node() -> Machine {
    Machine { backend: Backend::Firecracker, ..machine(Accelerator::Kvm) }
}

fn rate(burst: u64) -> Option<Rate> {
    Some(Rate { amount: 1 << 20, period_ms: 100, burst })
}

/// Returns a machine that uses every feature.
fn full() -> Machine {
    let mut vm = Machine { cluster: None, node: None, arguments: String::new(), ..node() };
    vm.drives = vec![Drive {
        path: "/d".into(),
        limits: Limits { bytes: rate(7), ops: rate(0) },
        is_async: true,
        ..Drive::default()
    }];
    vm.nics = vec![Nic {
        mtu: Some(1400),
        rx: Limits { bytes: rate(0), ops: None },
        ..Nic::new(vm.nics[0].mac, Link::Tap("tap0".into()))
    }];
    vm.extras = Extras {
        metadata: Some("/m.json".into()),
        rng: rate(0).map(RngArg::Limited),
        balloon: Some(Bytes::mib(256)),
        vsock: Some("/v.sock".into()),
        console_rate: rate(0).map(ConsoleRate),
        jail: None,
        mounts: Vec::new(),
        machine_type: None,
        root_ports: None,
        screen: false,
    };
    vm
}

fn lines(requests: &[Request]) -> String {
    let lines = requests.iter().map(|request| {
        let method = if matches!(request.target, Target::Put(_)) { "" } else { "PATCH " };
        format!("{method}{} {}", request.path(), request.body)
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the error with which the given Firecracker version would reject a request, if any.
fn validation_error(version: Version, request: &Request) -> Option<String> {
    let (method, path) = match &request.target {
        Target::Put(path) => ("PUT", path),
        Target::Patch(path) => ("PATCH", path),
    };
    let body = match &request.body {
        Body::Body(body) => body.clone(),
        Body::BodyFile(_) => serde_json::json!({ "any": ["thing"] }),
    };
    validate((version.0, version.1), method, path, &body)
}

#[test]
fn node_boot_requests() {
    let vm = node();
    insta::assert_snapshot!(lines(&boot(&vm, NEW).unwrap()), @r#"
    /metrics {"metrics_path":"run/metrics"}
    /boot-source {"kernel_image_path":"/store/vmlinux","initrd_path":"/store/initrd","boot_args":"console=ttyS0 reboot=k panic=-1 i8042.noaux i8042.nomux i8042.dumbkbd stead.drives=layer0,layer1,spec,data stead.vsock=clock quiet"}
    /machine-config {"vcpu_count":2,"mem_size_mib":1536}
    /entropy {}
    /drives/drive0 {"drive_id":"drive0","path_on_host":"run/drive0","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
    /drives/drive1 {"drive_id":"drive1","path_on_host":"run/drive1","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
    /drives/drive2 {"drive_id":"drive2","path_on_host":"run/drive2","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
    /drives/drive3 {"drive_id":"drive3","path_on_host":"run/drive3","is_root_device":false,"is_read_only":false,"cache_type":"Writeback"}
    /network-interfaces/eth0 {"iface_id":"eth0","host_dev_name":"tca12f31b8c0","guest_mac":"02:00:00:00:00:01","mtu":1500}
    /vsock {"guest_cid":3,"uds_path":"run/vsock.sock"}
    "#);
    insta::assert_snapshot!(argv(&vm).join(" "), @"--api-sock run/firecracker.sock --log-path /dev/stderr --level Warning");
    assert_eq!(id(&vm), "demo-node1");
    let many = Machine { drives: vec![vm.drives[0].clone(); 17], ..vm };
    assert!(argv(&many).contains(&"--enable-pci".to_owned()));
}

#[test]
fn requests_for_every_feature() {
    let vm = full();
    insta::assert_snapshot!(lines(&boot(&vm, NEW).unwrap()), @r#"
    /metrics {"metrics_path":"run/metrics"}
    /boot-source {"kernel_image_path":"/store/vmlinux","initrd_path":"/store/initrd","boot_args":"console=ttyS0 reboot=k panic=-1 i8042.noaux i8042.nomux i8042.dumbkbd"}
    /machine-config {"vcpu_count":2,"mem_size_mib":1536}
    /entropy {"rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100}}}
    /balloon {"amount_mib":256,"deflate_on_oom":true}
    /drives/drive0 {"drive_id":"drive0","path_on_host":"/d","is_root_device":false,"is_read_only":false,"cache_type":"Writeback","io_engine":"Async","rate_limiter":{"bandwidth":{"size":1048576,"one_time_burst":7,"refill_time":100},"ops":{"size":1048576,"refill_time":100}}}
    /network-interfaces/eth0 {"iface_id":"eth0","host_dev_name":"tap0","guest_mac":"02:00:00:00:00:01","mtu":1400,"rx_rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100}}}
    /mmds/config {"version":"V2","network_interfaces":["eth0"]}
    /mmds the content of /m.json
    /vsock {"guest_cid":3,"uds_path":"/v.sock"}
    /serial {"rate_limiter":{"size":1048576,"refill_time":100}}
    "#);
    let shown = serde_json::to_string(&metadata(&vm).unwrap()).unwrap();
    insta::assert_snapshot!(shown, @r#"[{"put":"/mmds/config","body":{"version":"V2","network_interfaces":["eth0"]}},{"put":"/mmds","body_file":"/m.json"}]"#);
    let changed = ChangedDevices { drives: vec![0], nics: vec![0], balloon: true };
    insta::assert_snapshot!(lines(&adjust(&vm, &changed, &[]).unwrap()), @r#"
    PATCH /drives/drive0 {"drive_id":"drive0","rate_limiter":{"bandwidth":{"size":1048576,"one_time_burst":7,"refill_time":100},"ops":{"size":1048576,"refill_time":100}}}
    PATCH /network-interfaces/eth0 {"iface_id":"eth0","rx_rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100},"ops":{"size":0,"refill_time":0}},"tx_rate_limiter":{"bandwidth":{"size":0,"refill_time":0},"ops":{"size":0,"refill_time":0}}}
    PATCH /balloon {"amount_mib":256}
    "#);
    insta::assert_snapshot!(lines(&[&suspend()[..], &restore(&vm, NEW, true).unwrap(), &[Request::resume()]].concat()), @r#"
    PATCH /vm {"state":"Paused"}
    /snapshot/create {"snapshot_type":"Full","snapshot_path":"run/snapshot.new","mem_file_path":"run/memory"}
    /metrics {"metrics_path":"run/metrics"}
    /serial {"rate_limiter":{"size":1048576,"refill_time":100}}
    /snapshot/load {"snapshot_path":"run/snapshot","mem_backend":{"backend_type":"File","backend_path":"run/memory"},"resume_vm":false,"network_overrides":[{"iface_id":"eth0","host_dev_name":"tap0"}],"clock_realtime":true}
    /mmds the content of /m.json
    PATCH /drives/drive0 {"drive_id":"drive0","rate_limiter":{"bandwidth":{"size":1048576,"one_time_burst":7,"refill_time":100},"ops":{"size":1048576,"refill_time":100}}}
    PATCH /network-interfaces/eth0 {"iface_id":"eth0","rx_rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100},"ops":{"size":0,"refill_time":0}},"tx_rate_limiter":{"bandwidth":{"size":0,"refill_time":0},"ops":{"size":0,"refill_time":0}}}
    PATCH /vm {"state":"Resumed"}
    "#);
}

#[test]
fn jailed_machine_uses_paths_inside_the_jail() {
    let jail = Some(Owner { uid: 7, gid: 7 });
    let vm = Machine { extras: Extras { jail, vsock: None, ..full().extras }, ..full() };
    let all = lines(&boot(&vm, NEW).unwrap());
    assert!(all.contains("\"/kernel\"") && all.contains("\"/drive0\"") && !all.contains("/store"), "{all}");
    assert!(argv(&vm).contains(&MESSAGES.to_owned()));
}

#[test]
fn every_version_accepts_its_requests() {
    let standalone = Machine { node: None, nics: Vec::new(), initrd: None, ..node() };
    let mut modest = full();
    (modest.nics[0].mtu, modest.extras.console_rate) = (None, None);
    let changed = ChangedDevices { drives: vec![0], nics: vec![0], balloon: true };
    for version in [OLD, Version(1, 12), Version::PCI, NEW] {
        let full = if version == NEW { full() } else { modest.clone() };
        for vm in [&node(), &standalone, &full] {
            let mut all = boot(vm, version).unwrap();
            all.extend([Request::start(), Request::ctrl_alt_del(), Request::flush_metrics()]);
            all.extend(adjust(vm, &changed, &[]).unwrap());
            all.push(Request::track_dirty_pages(vm));
            all.extend(save_template("state", "memory"));
            all.extend(suspend());
            all.extend(restore(vm, version, version >= Version::CLOCK).unwrap());
            all.extend(fork(vm, version, Path::new("s"), Path::new("m")).unwrap_or_default());
            all.push(Request::resume());
            for request in &all {
                assert_eq!(validation_error(version, request), None, "{version}: {request:?}");
            }
        }
    }
    // Check that the validator can reject a request at all.
    assert!(boot(&node(), NEW).unwrap().iter().any(|request| validation_error(OLD, request).is_some()));
}

#[test]
fn unsupported_settings_are_rejected() {
    let error = |vm: Machine, version| boot(&vm, version).unwrap_err().to_string();
    let drive = node().drives[0].clone();
    assert!(error(Machine { cpus: Some(33), ..node() }, NEW).contains("33 CPUs"));
    assert!(error(Machine { drives: vec![drive.clone(); 17], ..node() }, OLD).contains("more than the 16"));
    assert!(boot(&Machine { drives: vec![drive.clone(); 17], ..node() }, NEW).is_ok());
    let qcow2 = Drive { format: DriveFormat::Qcow2, ..drive };
    assert!(error(Machine { drives: vec![qcow2], ..node() }, NEW).contains("qcow2"));
    let user = Nic::new(node().nics[0].mac, Link::User { publish: Vec::new() });
    let nics = vec![user, full().nics[0].clone()];
    assert!(error(Machine { nics, ..node() }, NEW).contains("a tap device cannot be combined"));
    assert!(error(Machine { arguments: "x".repeat(2000), ..node() }, NEW).contains("longer than"));
    assert!(error(full(), OLD).contains("`mtu` needs Firecracker 1.16, but 1.8 is installed"));
    assert!(error(Machine { nics: Vec::new(), ..full() }, NEW).contains("`metadata` needs an interface"));
    let jail = Some(Owner { uid: 7, gid: 7 });
    assert!(
        error(Machine { extras: Extras { jail, ..full().extras }, ..full() }, NEW)
            .contains("`vsock` and `jail`")
    );
}

#[test]
fn forks_cannot_be_jailed() {
    let extras = Extras { jail: Some(Owner { uid: 7, gid: 7 }), ..Extras::default() };
    let error = boot(&Machine { extras, templates: Some("/t".into()), ..node() }, NEW).unwrap_err();
    assert!(error.to_string().contains("`fork` and `jail`"), "{error}");
}

#[test]
fn only_a_resized_synchronous_drive_is_reopened() {
    let changed = ChangedDevices { drives: vec![0], ..ChangedDevices::default() };
    let mut vm = full();
    let error = adjust(&vm, &changed, &[0]).unwrap_err().to_string();
    assert!(error.contains("cannot resize an `async` disk"), "{error}");
    vm.drives[0].is_async = false;
    assert!(lines(&adjust(&vm, &changed, &[0]).unwrap()).contains(r#""path_on_host":"/d""#));
    assert!(!lines(&adjust(&vm, &changed, &[]).unwrap()).contains("path_on_host"));
}

#[test]
fn vsock_replaces_the_management_nic() {
    let mac = node().nics[0].mac;
    let links = [Link::User { publish: Vec::new() }, Link::Management(vec!["9000:8484".parse().unwrap()])];
    let vm = Machine { nics: links.map(|link| Nic::new(mac, link)).to_vec(), ..node() };
    let all = lines(&boot(&vm, NEW).unwrap());
    assert!(all.contains(r#""host_dev_name":"vm0""#) && !all.contains("eth1"), "{all}");
    assert!(Service::Agent.is_requested(&command_line(&vm)));
    assert!(!Service::Agent.is_requested(&command_line(&node())));
}

#[test]
fn a_node_finds_its_drives_by_their_order() {
    let vm = node();
    let names = VmBoot::drives_argument(&["layer0", "layer1", "spec", "data"]);
    assert!(command_line(&vm).contains(&names), "{}", command_line(&vm));
    // Machines that are not nodes do not get this argument.
    assert!(!command_line(&Machine { node: None::<NodeFiles>, ..vm }).contains("stead."));
}
