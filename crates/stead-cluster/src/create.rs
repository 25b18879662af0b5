//! Support for clusters without a cluster file: protects an existing cluster from `stead create`, and recovers a file
//! from a cluster's record. [`crate::up`] does the rest.

use crate::{ClusterError, Host, Record, state::formats};
use serde::Deserialize;
use serde_json::Value;
use std::io;
use stead_cluster_file::{
    ClusterSpec,
    template::{Template, differences},
};
use stead_core::{ClusterName, Failure, FailureKind, ImageName, text::one_line};
use stead_image::digest;
use stead_spec::preseed::RawScalar;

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
    if !host.site(&cluster)?.controls(crate::Capability::Machines) {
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
    let is_replaced =
        host.stores().of(&spec.image)?.manifest(&spec.image).is_ok_and(|(digest, _)| digest != record.image);
    Ok(is_replaced.then(|| Conflict::Image { cluster, image: spec.image.clone() }))
}

/// Returns a cluster file that describes the cluster as it was last brought up or scaled.
pub fn cluster_file(record: &Record) -> Result<String, ClusterError> {
    if let Some(template) = Template::from_spec(&record.spec) {
        return Ok(template.render());
    }
    let mut text =
        format!("# The settings of cluster {}. Apply them with `stead up FILE`.\n", record.spec.name);
    if !record.spec.files().is_empty() || !record.spec.mounts.is_empty() {
        text += &format!(
            "# Keep this file in {}, because its paths are relative.\n",
            one_line(record.base_dir.display())
        );
    }
    Ok(text + &to_yaml(to_value(&record.spec))?)
}

/// Converts a cluster file to a value without the keys that are unset.
pub fn to_value(spec: &ClusterSpec) -> Value {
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

/// Serialises the result of [`to_value`].
///
/// In a preseed, `010` and `"010"` are different values. The serialiser has no quoting option for single values, so
/// these scalars are replaced by placeholders and inserted afterwards.
pub fn to_yaml(mut file: Value) -> Result<String, ClusterError> {
    fn extract(value: &mut Value, prefix: &str, scalars: &mut Vec<String>) {
        let is_ambiguous = |text: &str| matches!(RawScalar::plain(text.to_owned()), RawScalar::Plain(_));
        let written = match RawScalar::deserialize(&*value) {
            Ok(RawScalar::Plain(text)) if is_ambiguous(&text) && !text.contains('\n') => text,
            Ok(RawScalar::Text(text)) if is_ambiguous(&text) => value.to_string(),
            _ => {
                return match value {
                    Value::Array(items) => items.iter_mut().for_each(|item| extract(item, prefix, scalars)),
                    Value::Object(map) => map.values_mut().for_each(|item| extract(item, prefix, scalars)),
                    _ => {}
                };
            }
        };
        *value = format!("{prefix}{}x", scalars.len()).into();
        scalars.push(written);
    }
    let prefix = format!("scalar{}x", digest::of_bytes(file.to_string().as_bytes()).short());
    let mut scalars = Vec::new();
    if let Some(preseed) = file.pointer_mut("/engine/preseed") {
        extract(preseed, &prefix, &mut scalars);
    }
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(&file, options)
        .map_err(|e| ClusterError::file("serialise", "the cluster file")(io::Error::other(e.to_string())))?;
    let mut parts = text.split(prefix.as_str());
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_once('x').unwrap_or_default();
        filled.extend(number.parse().ok().and_then(|n: usize| scalars.get(n)).map(String::as_str));
        filled.push_str(rest);
    }
    Ok(filled)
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
        let preseed = "name: a\nimage: b\nnodes: 1\nengine: {kind: incus, preseed: {config: \
                       {user.a: 010, user.b: '010', user.c: yes, user.d: '1.2.3', user.e: null, user.f: text}}}";
        let specs: Vec<ClusterSpec> =
            specs.chain([ClusterSpec::from_yaml("preseed", preseed).unwrap()]).collect();
        assert!(specs.len() > 5);
        for spec in specs {
            let text = to_yaml(to_value(&spec)).unwrap();
            assert_eq!(ClusterSpec::from_yaml("recovered", &text), Ok(spec), "{text}");
        }
    }
}
