//! The pod's Kubernetes API client: discovers peers, records membership, detects scale-down and publishes events.
//!
//! Membership is recorded in a ConfigMap with one key per member. The engine has its own member list, but the first pod
//! cannot read that list if it has lost its disk while all other pods are down.

use crate::file::LAN_PORT;
use crate::{error::PodError, log::Log};
use futures_util::StreamExt as _;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{ConfigMap, ObjectReference, Secret},
    discovery::v1::EndpointSlice,
};
use kube::{
    Api, Client, Config,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
    runtime::{
        WatchStreamExt as _,
        events::{Event, EventType, Recorder, Reporter},
        reflector, watcher,
    },
};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};
use stead_agent::pki::ClusterCa;
use stead_core::{NodeName, format::NewerFormat};
use tokio::sync::watch;

/// Kubernetes rejects events with a longer note.
const MAX_NOTE_BYTES: usize = 1024;
/// The EndpointSlice label that names the owning Service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The controller name reported in events.
const MANAGER: &str = "stead";
/// Environment variable with the pod's UID, which links events to the pod. Set by the chart.
const UID_VAR: &str = "POD_UID";

/// Environment variable with the pod's name. Set by the chart.
const NAME_VAR: &str = "POD_NAME";

/// ConfigMap value for a full member.
const MEMBER: &str = "member";
/// ConfigMap value for a pod that is about to join.
const JOINING: &str = "joins";
/// ConfigMap value for a member whose instances have been moved to other members until the member returns.
const EVACUATED: &str = "evacuated";

/// A Kubernetes API client that authenticates as the current pod.
#[derive(Clone)]
pub struct Kubernetes {
    client: Client,
    /// The name of the pod's StatefulSet, and also of the membership ConfigMap.
    set: String,
    pod: ObjectReference,
    recorder: Recorder,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScaleDown {
    /// The new replica count.
    pub replicas: u32,
    /// The termination grace period: the time from SIGTERM to SIGKILL.
    pub grace_period: Duration,
}

/// The contents of the membership ConfigMap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberRecords(BTreeMap<String, String>);

impl MemberRecords {
    /// Returns all members except `name`.
    pub fn others(&self, name: &NodeName) -> Vec<String> {
        self.0.keys().filter(|other| *other != name.as_str()).cloned().collect()
    }
    /// Fails if the state recorded for `name` is unknown to this release. Such a state was written by a newer release
    /// and must not be overwritten.
    pub fn check(&self, name: &NodeName) -> Result<(), NewerFormat> {
        match self
            .0
            .get(name.as_str())
            .filter(|state| ![JOINING, MEMBER, EVACUATED].contains(&state.as_str()))
        {
            Some(state) => Err(NewerFormat::Content {
                format: "membership ConfigMap",
                unknown: format!("unknown state {state:?}"),
            }),
            None => Ok(()),
        }
    }
    /// Returns whether `name` has finished joining.
    pub fn is_member(&self, name: &NodeName) -> bool {
        self.0.get(name.as_str()).is_some_and(|state| state != JOINING)
    }
    /// Returns whether the instances of `name` were evacuated to other members.
    pub fn is_evacuated(&self, name: &NodeName) -> bool {
        self.0.get(name.as_str()).is_some_and(|state| state == EVACUATED)
    }
}

/// The state recorded for a pod in the membership ConfigMap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    Joining,
    Member,
    /// A member whose instances run on other members until this member returns.
    Evacuated,
    /// Not a member; the key is removed.
    None,
}

impl Kubernetes {
    /// Creates a client from the service account of pod `name`.
    ///
    /// # Errors
    /// Fails if this process is not running in that pod of a StatefulSet.
    pub fn in_cluster(name: &NodeName) -> Result<Self, PodError> {
        if let Ok(pod_name) = std::env::var(NAME_VAR)
            && pod_name != name.as_str()
        {
            return Err(PodError::HostNameTaken { pod: pod_name, name: name.clone() });
        }
        let config = Config::incluster().map_err(|e| PodError::NoInClusterConfig(Box::new(e)))?;
        let namespace = config.default_namespace.clone();
        let client = Client::try_from(config).map_err(api_error("create the Kubernetes client"))?;
        let Some((set, _)) = name.as_str().rsplit_once('-') else {
            return Err(PodError::NotInStatefulSet(name.clone()));
        };
        let pod = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(name.to_string()),
            namespace: Some(namespace),
            uid: std::env::var(UID_VAR).ok(),
            ..ObjectReference::default()
        };
        let reporter = Reporter { controller: MANAGER.to_owned(), instance: Some(name.to_string()) };
        let recorder = Recorder::new(client.clone(), reporter);
        Ok(Self { client, set: set.to_owned(), pod, recorder })
    }

    /// Watches the pod addresses behind `services` and publishes each change to `found`. Keeps the last addresses while
    /// the API server is unreachable. Never returns.
    pub async fn watch_peers(
        &self,
        services: &[String],
        found: &watch::Sender<BTreeSet<SocketAddr>>,
        log: Log<'_>,
    ) {
        let slices: Api<EndpointSlice> = Api::default_namespaced(self.client.clone());
        let selector =
            watcher::Config::default().labels(&format!("{SERVICE_LABEL} in ({})", services.join(",")));
        let (known, writer) = reflector::store();
        let mut changes = pin!(reflector(writer, watcher(slices, selector)).default_backoff());
        let mut last = None;
        while let Some(change) = changes.next().await {
            let error = change.err().map(|e| {
                format!("cannot watch the endpoints of {}: {}", services.join(", "), stead_os::chain(&e))
            });
            if let Some(error) = error.as_ref().filter(|_| error != last) {
                log(error.clone());
            }
            last = error;
            let slices = known.state();
            let addresses = addresses(slices.iter().map(AsRef::as_ref));
            found.send_if_modified(|old| {
                let changed = addresses != *old;
                *old = addresses;
                changed
            });
        }
    }

    /// Reads the membership ConfigMap.
    pub async fn member_records(&self) -> Result<MemberRecords, PodError> {
        let map = self
            .members()
            .get(&self.set)
            .await
            .map_err(api_error("read the membership ConfigMap of this StatefulSet"))?;
        Ok(MemberRecords(map.data.unwrap_or_default()))
    }

    /// Records the state of `member` in the membership ConfigMap.
    pub async fn record(&self, member: &NodeName, new_state: MemberState) -> Result<(), PodError> {
        let state = match new_state {
            MemberState::Joining => Some(JOINING),
            MemberState::Member => Some(MEMBER),
            MemberState::Evacuated => Some(EVACUATED),
            MemberState::None => None,
        };
        let patch = Patch::Merge(json!({ "data": { member.as_str(): state } }));
        let result = self.members().patch(&self.set, &PatchParams::default(), &patch).await;
        result.map(drop).map_err(api_error("update the membership ConfigMap of this StatefulSet"))
    }

    fn members(&self) -> Api<ConfigMap> {
        Api::default_namespaced(self.client.clone())
    }

    /// Returns the new size if the StatefulSet was scaled down so far that it no longer includes the pod with ordinal
    /// `replica`. Deleting the StatefulSet does not count as a scale-down.
    pub async fn scale_down(&self, replica: u32) -> Result<Option<ScaleDown>, PodError> {
        let sets: Api<StatefulSet> = Api::default_namespaced(self.client.clone());
        let set = sets.get_opt(&self.set).await.map_err(api_error("read this pod's StatefulSet"))?;
        let Some(spec) = set.filter(|set| set.metadata.deletion_timestamp.is_none()).and_then(|set| set.spec)
        else {
            return Ok(None);
        };
        let replicas = spec.replicas.unwrap_or(1).unsigned_abs();
        let seconds = spec.template.spec.and_then(|pod| pod.termination_grace_period_seconds);
        let period = Duration::from_secs(seconds.unwrap_or_default().unsigned_abs());
        // Scaling to zero pauses the cluster and keeps its members.
        Ok((replicas > 0 && replica >= replicas).then_some(ScaleDown { replicas, grace_period: period }))
    }

    /// Publishes an event for the pod in the background. Failures are ignored.
    pub fn publish_event(&self, reason: &str, note: &str, is_warning: bool) {
        // Make the action unique, or events that differ only in their note would be merged into one series.
        let action =
            format!("{reason}-{:08x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(note) as u32);
        let event = Event {
            type_: if is_warning { EventType::Warning } else { EventType::Normal },
            reason: reason.to_owned(),
            note: Some(note[..note.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()),
            action,
            secondary: None,
        };
        let (recorder, pod) = (self.recorder.clone(), self.pod.clone());
        tokio::spawn(async move { drop(recorder.publish(&event, &pod).await) });
    }
}

/// Creates the Secret that holds the cluster CA if it does not exist. Returns whether it was created.
pub async fn ensure_ca_secret(
    secret: &str,
    generate: impl FnOnce() -> Result<ClusterCa, PodError>,
) -> Result<bool, PodError> {
    let config = Config::incluster().map_err(|e| PodError::NotInKubernetes(Box::new(e)))?;
    let secrets: Api<Secret> =
        Api::default_namespaced(Client::try_from(config).map_err(api_error("create the Kubernetes client"))?);
    if secrets.get_opt(secret).await.map_err(api_error("read the CA Secret"))?.is_some() {
        return Ok(false);
    }
    let ca = generate()?;
    let new = Secret {
        metadata: ObjectMeta { name: Some(secret.to_owned()), ..ObjectMeta::default() },
        type_: Some("kubernetes.io/tls".to_owned()),
        string_data: Some(BTreeMap::from([
            ("tls.crt".to_owned(), ca.certificate_pem().to_owned()),
            ("tls.key".to_owned(), ca.key_pem()),
        ])),
        ..Secret::default()
    };
    match secrets.create(&PostParams::default(), &new).await {
        Ok(_) => Ok(true),
        // Another pod created it first.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
        Err(e) => Err(api_error("create the CA Secret")(e)),
    }
}

fn api_error(what: &'static str) -> impl Fn(kube::Error) -> PodError {
    move |source| PodError::Kubernetes { what, source: Box::new(source) }
}

/// Returns one address per pod. For a dual-stack pod, picks the address from the IP family that is most common among
/// the pods.
fn addresses<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> BTreeSet<SocketAddr> {
    let mut families = [BTreeMap::new(), BTreeMap::new()];
    for endpoint in slices.flat_map(|slice| &slice.endpoints) {
        for address in endpoint.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok()) {
            let pod = endpoint
                .target_ref
                .as_ref()
                .and_then(|pod| pod.name.clone())
                .unwrap_or_else(|| address.to_string());
            families[usize::from(address.is_ipv6())].insert(pod, address);
        }
    }
    let [v4, v6] = families;
    let (first, second) = if v6.len() > v4.len() { (v6, v4) } else { (v4, v6) };
    let rest = second.into_iter().filter(|(pod, _)| !first.contains_key(pod)).map(|(_, address)| address);
    rest.chain(first.values().copied()).map(|ip| SocketAddr::new(ip, LAN_PORT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(family: &str, pods: &[(&str, &str)]) -> EndpointSlice {
        let endpoints: Vec<_> = pods
            .iter()
            .map(|(pod, address)| json!({ "addresses": [address], "targetRef": { "kind": "Pod", "name": pod } }))
            .collect();
        serde_json::from_value(json!({ "metadata": {}, "addressType": family, "endpoints": endpoints }))
            .unwrap()
    }

    #[test]
    fn dual_stack_pod_is_one_peer() {
        let four = slice("IPv4", &[("a-0", "10.0.0.1"), ("a-1", "10.0.0.2")]);
        let six = slice("IPv6", &[("a-0", "fd00::1"), ("a-2", "fd00::3")]);
        let found: Vec<String> =
            addresses([&four, &six].into_iter()).iter().map(|a| a.ip().to_string()).collect();
        assert_eq!(found, ["10.0.0.1", "10.0.0.2", "fd00::3"]);
        assert_eq!(addresses([&slice("IPv6", &[("a-0", "fd00::1")])].into_iter()).len(), 1);
    }

    #[test]
    fn an_unknown_state_counts_as_a_member_and_is_not_replaced() {
        let [old, new] = ["lab-0", "lab-1"].map(|name| NodeName::new(name).unwrap());
        let noted = MemberRecords(
            [(old.to_string(), MEMBER.to_owned()), (new.to_string(), "later".to_owned())].into(),
        );
        assert!(noted.check(&old).is_ok() && noted.is_member(&new));
        assert!(noted.check(&new).unwrap_err().to_string().ends_with("upgrade Stead"));
    }
}
