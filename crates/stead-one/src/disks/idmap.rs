//! Stores the last ID map of an instance's root filesystem in the VM's directory.
//!
//! The engine has already shifted the file owners on that filesystem. Without the saved map, a recreated instance would
//! shift them a second time. The file name and format match OpenNebula's own LXD driver, so its VMs can be adopted
//! unchanged.

use super::DiskError;
use std::{fs, io::Read, path::Path};
use stead_os::{PathContext, PathError};

/// The file name, relative to the VM's directory.
const FILE: &str = "idmaps.lxd";
/// Read limit. A real ID map is a few hundred bytes.
const MAX_BYTES: u64 = 64 << 10;

/// Loads the ID map from a VM's directory. Returns `None` if the file is missing or invalid.
pub fn load(vm_directory: &Path) -> Result<Option<String>, DiskError> {
    let path = vm_directory.join(FILE);
    let mut text = String::new();
    match fs::File::open(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(PathError::new("open", &path)(e).into()),
        Ok(file) => {
            file.take(MAX_BYTES).read_to_string(&mut text).at("read", &path)?;
        }
    }
    Ok(parse(&text))
}

/// Extracts the ID map from the file. Returns `None` unless it is a JSON array, as the engines require.
fn parse(text: &str) -> Option<String> {
    let yaml: serde_json::Map<String, serde_json::Value> = serde_saphyr::from_str(text).ok()?;
    let map = yaml.get(":last_state_idmap")?.as_str()?.to_owned();
    serde_json::from_str::<Vec<serde_json::Value>>(&map).is_ok().then_some(map)
}

/// Atomically writes the ID map to a VM's directory.
pub fn save(vm_directory: &Path, map: &str) -> Result<(), DiskError> {
    let path = vm_directory.join(FILE);
    let temporary = vm_directory.join(".idmaps.lxd.new");
    let text = format!("---\n:last_state_idmap: '{}'\n", map.replace('\'', "''"));
    Ok(fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, &path)).at("write", path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_map_is_loaded_back() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        let map = r#"[{"Isuid":true,"Isgid":false,"Hostid":1000000,"Nsid":0,"Maprange":1000000000}]"#;
        save(dir.path(), map).unwrap();
        assert_eq!(load(dir.path()).unwrap().as_deref(), Some(map));
        fs::write(dir.path().join(FILE), "---\n:last_state_idmap: \n").unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
    }
}
