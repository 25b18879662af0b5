//! Support for clusters without a cluster file: protects an existing cluster from `stead create`, and recovers a file
//! from a cluster's record. [`crate::up`] does the rest.

use crate::{ClusterError, Host, Record, state::formats};
use serde_json::Value;
use std::io;
use stead_model::{
    ClusterName, ClusterSpec, Failure, FailureKind, ImageName,
    cluster::template::{Template, differences},
    text::one_line,
};

/// Why `stead create` does not touch an existing cluster.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    #[error("cluster {cluster} already exists with different settings: {}", .differences.join("; "))]
    Settings { cluster: ClusterName, differences: Vec<String> },
    #[error("cluster {cluster} already exists, and image {image} has changed since the cluster last used it")]
    Image { cluster: ClusterName, image: ImageName },
    #[error("a bare-metal cluster named {0} already exists")]
    BareMetal(ClusterName),
}

impl Failure for Conflict {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Settings { cluster, .. } => format!(
                "choose another name, or start the cluster as it is with `stead up {cluster}`. To change it, write \
                 its file with `stead init --from {cluster}`, edit the file and run `stead up cluster.yaml`"
            ),
            Self::Image { cluster, .. } => format!(
                "run `stead up {cluster}` to restart its nodes with the new image, or add --dry-run to see the plan"
            ),
            Self::BareMetal(_) => "choose another name".to_owned(),
        })
    }
}

/// Returns why bringing up `spec` would change an existing cluster, or `None` if it would only create, start or finish
/// the cluster.
pub fn conflict(host: &Host, spec: &ClusterSpec) -> Result<Option<Conflict>, ClusterError> {
    let (cluster, layout) = (spec.name.clone(), host.layout(&spec.name));
    formats::check_cluster(&layout)?;
    if host.is_bare_metal(&cluster)? {
        return Ok(Some(Conflict::BareMetal(cluster)));
    }
    let Some(record) = Record::load(&layout)? else { return Ok(None) };
    let mut requested = spec.clone();
    // On a host without IPv6, the record has no IPv6 prefixes.
    if record.spec != requested && !stead_machine::backend::observe(&host.state_dir).ipv6 {
        let _ = requested.remove_ipv6();
    }
    if record.spec != requested {
        return Ok(Some(Conflict::Settings { cluster, differences: differences(&record.spec, &requested) }));
    }
    let is_replaced = host.store()?.manifest(&spec.image).is_ok_and(|(digest, _)| digest != record.image);
    Ok(is_replaced.then(|| Conflict::Image { cluster, image: spec.image.clone() }))
}

/// Returns a cluster file that describes the cluster as it was last brought up or scaled.
pub fn cluster_file(record: &Record) -> Result<String, ClusterError> {
    if let Some(template) = Template::from_spec(&record.spec) {
        return Ok(template.render());
    }
    let mut text =
        format!("# The settings of cluster {}. Apply them with `stead up FILE`.\n", record.spec.name);
    if !record.spec.files().is_empty() {
        text += &format!(
            "# Keep this file in {}, because its paths are relative.\n",
            one_line(record.base_dir.display())
        );
    }
    Ok(text + &to_yaml(&to_value(&record.spec))?)
}

/// Converts a cluster file to a value without the keys that are unset.
pub(crate) fn to_value(spec: &ClusterSpec) -> Value {
    fn remove_nulls(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(remove_nulls),
            Value::Object(map) => {
                map.retain(|_, value| !value.is_null());
                // In a preseed, null removes a generated key.
                map.iter_mut()
                    .filter(|(key, _)| *key != "preseed")
                    .for_each(|(_, value)| remove_nulls(value));
            }
            _ => {}
        }
    }
    let mut value = serde_json::to_value(spec).unwrap_or_default();
    remove_nulls(&mut value);
    value
}

pub(crate) fn to_yaml(value: &Value) -> Result<String, ClusterError> {
    serde_saphyr::to_string_with_options(value, serde_saphyr::ser_options! { prefer_block_scalars: false })
        .map_err(|e| ClusterError::file("serialise", "the cluster file")(io::Error::other(e.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::Path};

    #[test]
    fn every_example_can_be_recovered_from_its_record() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
        let files = ["", "labs"].iter().flat_map(|dir| fs::read_dir(examples.join(dir)).unwrap());
        let specs = files.filter_map(|file| {
            ClusterSpec::from_yaml("example", &fs::read_to_string(file.unwrap().path()).ok()?).ok()
        });
        let specs: Vec<ClusterSpec> = specs.collect();
        assert!(specs.len() > 5);
        for spec in specs {
            let text = to_yaml(&to_value(&spec)).unwrap();
            assert_eq!(ClusterSpec::from_yaml("recovered", &text), Ok(spec), "{text}");
        }
    }
}
