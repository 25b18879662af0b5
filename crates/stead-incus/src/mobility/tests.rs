use super::*;
use crate::types::Backup;

fn config(text: &str) -> Config {
    text.split(' ').filter_map(|pair| pair.split_once('=')).map(|(k, v)| (k.into(), v.into())).collect()
}

fn instance(device: &str, settings: &str) -> Instance {
    Instance {
        status: "Running".into(),
        location: "m1".into(),
        expanded_config: config(settings),
        expanded_devices: [("d".into(), config(device))].into(),
        ..Instance::default()
    }
}

fn rules() -> MoveRules {
    let network = |kind: &str| Network { name: kind.into(), kind: kind.into(), ..Network::default() };
    let forward = |location: &str, target: &str| Forward {
        network: "bridge".into(),
        listen_address: "192.0.2.1".into(),
        location: location.into(),
        ports: Some(vec![ForwardPort { target_address: target.into() }]),
        config: None,
    };
    MoveRules {
        shared_pools: ["ceph".to_owned()].into(),
        networks: ["bridge", "macvlan", "ovn", "sriov", "physical", "future"].map(network).into(),
        forwards: vec![forward("m1", "10.0.0.5"), forward("m2", "10.0.0.6"), forward("m1", "fd00:0::5")],
        ..MoveRules::default()
    }
}

const ROOT: &str = "type=disk path=/ pool=local";

#[test]
fn every_device_type_has_a_rule() {
    // Each device has three expected values: whether Stead moves the instance by default, whether Stead moves it with
    // cluster.evacuate=migrate, and whether the engine is unable to move it at all.
    for (device, expected) in [
        (ROOT, (true, true, false)),
        ("type=none", (true, true, false)),
        ("type=tpm", (true, true, false)),
        ("type=disk source=cloud-init:config", (true, true, false)),
        ("type=disk path=/tmp source=tmpfs:", (true, true, false)),
        ("type=disk path=/srv pool=ceph source=data", (true, true, false)),
        ("type=disk path=/srv pool=local source=data", (false, false, true)),
        ("type=disk path=/srv pool=local source=data dependent=true", (false, true, true)),
        ("type=disk path=/srv source=/srv", (false, false, true)),
        ("type=disk path=/srv source=cephfs:fs/data", (false, false, true)),
        ("type=nic network=bridge", (true, true, false)),
        ("type=nic network=macvlan", (true, true, false)),
        ("type=nic network=ovn", (true, true, false)),
        ("type=nic network=sriov", (true, true, false)),
        ("type=nic network=physical", (false, false, false)),
        ("type=nic network=future", (false, false, false)),
        ("type=nic network=bridge ipv4.address=10.0.0.5", (false, true, false)),
        ("type=nic network=bridge ipv6.address=fd00::5", (false, true, false)),
        ("type=nic network=bridge ipv4.address=10.0.0.6", (true, true, false)),
        ("type=nic network=ovn ipv4.address=10.0.0.5", (true, true, false)),
        ("type=nic nictype=bridged parent=bridge", (true, true, false)),
        ("type=nic nictype=bridged parent=br0", (true, true, true)),
        ("type=nic nictype=macvlan parent=eth0", (true, true, true)),
        ("type=nic nictype=physical parent=eth0", (false, false, true)),
        ("type=nic nictype=sriov parent=eth0", (false, false, true)),
        ("type=nic nictype=routed", (false, true, true)),
        ("type=nic nictype=ipvlan parent=eth0", (false, true, true)),
        ("type=nic nictype=p2p", (false, true, true)),
        ("type=nic nictype=future", (false, false, false)),
        ("type=proxy", (false, true, true)),
        ("type=gpu", (false, false, true)),
        ("type=infiniband", (false, false, true)),
        ("type=pci", (false, false, true)),
        ("type=usb", (false, false, true)),
        ("type=unix-char", (false, false, true)),
        ("type=unix-block", (false, false, true)),
        ("type=unix-hotplug", (false, false, true)),
        ("type=future", (false, false, false)),
    ] {
        let moves = |settings| rules().blocker(&instance(device, settings)).is_none();
        let found = (
            moves(""),
            moves("cluster.evacuate=migrate"),
            rules().engine_keeps_in_place(&instance(device, "")),
        );
        assert_eq!(found, expected, "{device}");
        assert!(!rules().engine_keeps_in_place(&instance(device, "cluster.evacuate=migrate")), "{device}");
    }
}

#[test]
fn only_the_listed_devices_are_portable() {
    let volume = "type=disk path=/srv pool=local source=data";
    assert_eq!(rules().blocker(&instance(volume, "user.stead.portable-devices=gpu,d")), None);
    let blocker = rules().blocker(&instance(volume, "user.stead.portable-devices=dd")).unwrap();
    assert_eq!(blocker.to_string(), "disk d uses volume data in local pool local");
}

#[test]
fn unknown_values_backups_and_protection_prevent_a_move() {
    for (settings, is_blocked) in [
        ("cluster.evacuate=refresh-migrate", false),
        ("cluster.evacuate=future", true),
        ("migration.stateful=YES", false),
        ("migration.stateful=perhaps", true),
        ("security.protection.start=On", true),
        ("security.protection.start=0", false),
        ("security.protection.delete=true", false),
        ("placement.group=web", true),
    ] {
        assert_eq!(rules().blocker(&instance(ROOT, settings)).is_some(), is_blocked, "{settings}");
    }
    assert!(!rules().engine_keeps_in_place(&instance("type=proxy", "cluster.evacuate=future")));
    let backups = Some(vec![Backup { name: "nightly".into() }]);
    let blocker = rules().blocker(&Instance { backups, ..instance(ROOT, "") });
    assert_eq!(blocker, Some(MoveBlocker::Backups(vec!["nightly".into()])));
    let old_lxd = MoveRules { is_old_lxd: true, ..rules() };
    assert_eq!(
        old_lxd.blocker(&instance(ROOT, "security.protection.delete=1")),
        Some(MoveBlocker::DeleteProtected)
    );
    assert!(!old_lxd.engine_keeps_in_place(&instance("type=disk path=/srv source=/srv", "")));
    let versions = ["4.0.9", "5.0.2", "5.0.3", "5.11", "5.12", "5.21.7 LTS", "6.9", ""];
    assert_eq!(versions.map(lxd_deletes_original), [true, true, false, true, false, false, false, true]);
}

#[test]
fn every_spelling_of_true_allows_live_migration() {
    for spelling in ["true", "True", "1", "yes", "ON"] {
        let settings = format!("migration.stateful={spelling}");
        assert!(Instance { kind: "virtual-machine".into(), ..instance(ROOT, &settings) }.moves_live());
    }
}

#[test]
fn a_running_ephemeral_vm_is_never_moved() {
    let stateful = instance(ROOT, "migration.stateful=true");
    let vm = Instance { kind: "virtual-machine".into(), ephemeral: true, ..stateful };
    assert!(!vm.moves_live());
    assert!(vm.unmovable(true).unwrap().contains("ephemeral"));
}

#[test]
fn no_setting_makes_an_opennebula_vm_movable() {
    let named = |name: &str, own_config: &str| Instance {
        name: name.into(),
        config: config(own_config),
        ..instance(ROOT, "cluster.evacuate=migrate user.stead.pin=false")
    };
    let vm = named("one-7", "user.xml=PFZNLz4");
    assert_eq!(rules().blocker(&vm), Some(MoveBlocker::OpenNebula));
    assert_eq!(vm.unmovable(false), Some(OPENNEBULA_REASON));
    for other in [named("one-7", ""), named("one-7-copy", "user.xml=PFZNLz4")] {
        assert_eq!(rules().blocker(&other), None, "{}", other.name);
    }
}

#[test]
fn a_terraform_instance_moves_only_if_it_cannot_have_a_target_member() {
    let managed = |more: &str| instance(ROOT, &format!("user.access_interface=eth0 {more}"));
    assert_eq!(rules().blocker(&managed("")), Some(MoveBlocker::Terraform));
    assert_eq!(managed("").unmovable(false), Some(TERRAFORM_REASON));
    for allowed in ["user.stead.pin=false", "volatile.cluster.group=fast"].map(managed) {
        assert_eq!((rules().blocker(&allowed), allowed.unmovable(false)), (None, None));
    }
}
