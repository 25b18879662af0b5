//! Removes the settings that this node cannot apply from the containers of CRI-O. containerd does that itself.
//!
//! CRI-O has no option for this, apart from its rootless mode, which also drops the containers' cgroups.

use rustix::thread::{CapabilitySet, capabilities};
use serde_json::Value;
use std::{fs, io, path::Path};
use stead_init::sys::cgroups;

/// The annotation that CRI-O sets to `sandbox` or `container`.
pub const CONTAINER_TYPE: &str = "io.kubernetes.cri-o.ContainerType";

pub struct Restrictions {
    /// CRI-O gives a privileged container all capabilities, but a namespace node lacks at least CAP_SYS_TIME.
    capabilities: CapabilitySet,
    /// The inherited OOM score adjustment, if the node lacks CAP_SYS_RESOURCE to lower it.
    min_oom_score: Option<i64>,
    /// On cgroup v1, CRI-O sets huge page limits if /proc/cgroups lists hugetlb, even if it is not mounted.
    lacks_hugetlb: bool,
}

impl Restrictions {
    pub fn detect() -> io::Result<Self> {
        let capabilities = capabilities(None)?.effective;
        let can_lower = capabilities.contains(CapabilitySet::SYS_RESOURCE);
        let score =
            fs::read_to_string("/proc/self/oom_score_adj")?.trim().parse().map_err(io::Error::other)?;
        Ok(Self {
            capabilities,
            min_oom_score: (!can_lower).then_some(score),
            lacks_hugetlb: is_v1_without_hugetlb(Path::new(cgroups::ROOT)),
        })
    }

    /// Edits a bundle's `config.json`.
    pub fn apply(&self, config: &mut Value) {
        if let Some(process) = config.get_mut("process") {
            self.apply_to_process(process);
        }
        if self.lacks_hugetlb
            && let Some(Value::Object(resources)) = config.pointer_mut("/linux/resources")
        {
            resources.remove("hugepageLimits");
        }
    }

    /// Edits the `process` of a bundle or of an exec.
    pub fn apply_to_process(&self, process: &mut Value) {
        if let Some(min) = self.min_oom_score
            && let Some(score) = process.get_mut("oomScoreAdj")
        {
            *score = score.as_i64().unwrap_or(min).max(min).into();
        }
        if let Some(Value::Object(sets)) = process.get_mut("capabilities") {
            for set in sets.values_mut().filter_map(Value::as_array_mut) {
                set.retain(|name| parse_capability(name).is_none_or(|one| self.capabilities.contains(one)));
            }
        }
    }
}

fn parse_capability(name: &Value) -> Option<CapabilitySet> {
    CapabilitySet::from_name(name.as_str()?.strip_prefix("CAP_")?)
}

fn is_v1_without_hugetlb(root: &Path) -> bool {
    !root.join("cgroup.controllers").exists() && !root.join("hugetlb/tasks").exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const NONE: Restrictions =
        Restrictions { capabilities: CapabilitySet::all(), min_oom_score: None, lacks_hugetlb: false };

    fn container(score: i64) -> Value {
        let resources =
            json!({ "cpu": { "shares": 2 }, "hugepageLimits": [{ "pageSize": "2MB", "limit": 0 }] });
        json!({ "process": { "oomScoreAdj": score }, "linux": { "resources": resources } })
    }

    #[test]
    fn only_capabilities_that_the_node_lacks_are_removed() {
        let config =
            |set: &[&str]| json!({ "process": { "capabilities": { "bounding": set, "permitted": set } } });
        let mut edited = config(&["CAP_CHOWN", "CAP_SYS_TIME", "CAP_UNKNOWN"]);
        Restrictions { capabilities: !CapabilitySet::SYS_TIME, ..NONE }.apply(&mut edited);
        assert_eq!(edited, config(&["CAP_CHOWN", "CAP_UNKNOWN"]));
    }

    #[test]
    fn only_oom_scores_that_cannot_be_set_are_raised() {
        for (min_oom_score, requested, expected) in
            [(Some(0), -997, 0), (Some(0), 1000, 1000), (None, -997, -997)]
        {
            let mut config = container(requested);
            Restrictions { min_oom_score, ..NONE }.apply(&mut config);
            assert_eq!(config, container(expected));
        }
    }

    #[test]
    fn huge_page_limits_are_removed_without_their_hierarchy() {
        for (file, is_kept) in
            [("memory/tasks", false), ("hugetlb/tasks", true), ("cgroup.controllers", true)]
        {
            let root = tempfile::tempdir().unwrap();
            stead_init::sys::files::replace(&root.path().join(file), b"").unwrap();
            let mut config = container(0);
            Restrictions { lacks_hugetlb: is_v1_without_hugetlb(root.path()), ..NONE }.apply(&mut config);
            let resources = &config["linux"]["resources"];
            assert_eq!(resources["hugepageLimits"].is_array(), is_kept, "{file}");
            assert_eq!(resources["cpu"]["shares"], 2);
        }
    }
}
