//! Golden tests that translate realistic and malicious VM documents into engine requests.

use serde_json::json;
use std::{collections::BTreeMap, fs, path::Path};
use stead_incus::{Dialect, types::Profile};
use stead_one::{
    document, instance,
    instance::{DOCUMENT_KEY, Facts, HostPci},
};

fn big_profile() -> Profile {
    let profile = json!({
        "name": "big",
        "config": {"limits.cpu": "64", "limits.processes": "9000", "security.privileged": "true"},
        "devices": {
            "eth0": {"type": "nic", "network": "incusbr0"},
            "rootfs": {"type": "disk", "path": "/", "pool": "other"},
            "shared": {"type": "disk", "path": "/shared", "source": "/srv/shared"},
        },
    });
    serde_json::from_value(profile).unwrap()
}

/// Describes a host with a profile named `big`, a GPU, an accelerator and a network card.
fn facts(vm: &document::Vm) -> Facts {
    let pci = |class: &str, graphics, characters: &[&str]| HostPci {
        class: class.into(),
        graphics,
        char_devices: characters.iter().map(Into::into).collect(),
    };
    let others = vm.disks.iter().map(|d| d.id).chain(vm.context.iter().map(|c| c.disk));
    let mountpoints: BTreeMap<_, _> =
        others.map(|id| (id, format!("/run/stead-one/{}/disk.{id}", vm.name).into())).collect();
    Facts {
        dialect: Some(Dialect::Incus),
        profile: (vm.profile.as_deref() == Some("big")).then(big_profile),
        pool: "default".into(),
        shiftable: vm.disks.iter().map(|d| d.id).collect(),
        mountpoints,
        pci: [
            ("0000:01:00.0".to_owned(), pci("0x030000", true, &["/dev/dri/card1"])),
            ("0000:02:00.0".to_owned(), pci("0x0b4000", false, &["/dev/qat0", "/dev/qat1"])),
            ("0000:03:00.0".to_owned(), pci("0x020000", false, &[])),
        ]
        .into(),
        ..Facts::default()
    }
}

#[test]
fn documents_become_instances_or_errors() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/documents");
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|e| e.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 40, "{} documents", paths.len());
    for path in paths {
        let text = fs::read_to_string(&path).unwrap();
        let result = match document::read(&text) {
            Err(error) => json!({ "refused": stead_os::chain(&error) }),
            Ok((vm, stored)) => match instance::build_spec(&vm, &stored, &facts(&vm)) {
                Err(error) => json!({ "vm": vm, "refused": stead_os::chain(&error) }),
                Ok((mut spec, notes)) => {
                    // Check the encoded document separately to keep it out of the snapshot.
                    assert_eq!(spec.config.remove(DOCUMENT_KEY), Some(instance::encode(&stored)));
                    json!({
                        "request": format!("POST /1.0/instances {}", spec.name),
                        "instance": spec,
                        "notes": notes,
                        "root": vm.root,
                        "disks": vm.disks.iter().map(|d| json!({"id": d.id, "kind": d.kind, "role": d.role})).collect::<Vec<_>>(),
                        "datastore": vm.datastore,
                    })
                }
            },
        };
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if name.starts_with("hostile-") && name != "hostile-shell" {
            assert!(result.get("refused").is_some(), "{name} was accepted: {result:#}");
        }
        insta::with_settings!({ prepend_module_to_snapshot => false, omit_expression => true }, {
            insta::assert_json_snapshot!(name, result);
        });
    }
}

#[test]
fn oversized_documents_are_rejected() {
    use std::io::Read;
    let large = (&b"<VM><ID>7</ID><NAME>"[..]).chain(std::io::repeat(b'x'));
    let error = stead_one::payload::read(large).unwrap_err();
    assert!(error.to_string().contains("larger than"), "{error}");
    // Within the size limit, but over the node limit.
    let many = format!("<VM>{}</VM>", "<A/>".repeat(1 << 20));
    assert!(document::read(&many).is_err());
    // Nested as deeply as the size limit allows.
    let deep = format!("{}{}", "<VM>".repeat(1 << 20), "</VM>".repeat(1 << 20));
    assert!(document::read(&deep).is_err());
}
