//! The Kubernetes that a pod runs in, as far as a pod may ask it: where its peers are, who is a member, whether it was scaled away.
//! It also gets events.
//!
//! Who is a member is noted in a ConfigMap, a key for each. An engine's own list has that, too, but not for a first pod that has lost
//! its disk while all others are away.

use crate::{error::PodError, membership::Say};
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
use stead_model::format::NewerFormat;
use stead_model::{NodeName, pod::LAN_PORT};
use tokio::sync::watch;

/// Kubernetes refuses an event with a longer note.
const NOTE_BYTES: usize = 1024;
/// Label of an EndpointSlice with the name of its Service.
const SERVICE: &str = "kubernetes.io/service-name";
/// Who changes objects.
const MANAGER: &str = "stead";
/// The pod's identity, by which its events are found. The chart sets it.
const UID: &str = "POD_UID";

/// The pod's own name. The chart sets it.
const NAME: &str = "POD_NAME";

/// What a member is noted as.
const MEMBER: &str = "member";
/// What one is noted as that is about to be one.
const JOINS: &str = "joins";
/// What one is noted as whose instances have moved away until it is back.
const EVACUATED: &str = "evacuated";

/// Kubernetes, asked by one of its pods.
#[derive(Clone)]
pub struct Kubernetes {
    client: Client,
    /// Name of the pod's StatefulSet, and of the ConfigMap with its members.
    set: String,
    pod: ObjectReference,
    recorder: Recorder,
}

/// A StatefulSet that was scaled down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fewer {
    /// How many pods stay.
    pub replicas: u32,
    /// How long the others have from SIGTERM to SIGKILL.
    pub period: Duration,
}

/// What members have noted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Noted(BTreeMap<String, String>);

impl Noted {
    /// Members other than `name`.
    pub fn others(&self, name: &NodeName) -> Vec<String> {
        self.0.keys().filter(|other| *other != name.as_str()).cloned().collect()
    }
    /// Checks that this release knows the state that is noted for a member, and may therefore replace it.
    ///
    /// # Errors
    /// A newer release wrote it.
    pub fn check(&self, name: &NodeName) -> Result<(), NewerFormat> {
        match self.0.get(name.as_str()).filter(|state| ![JOINS, MEMBER, EVACUATED].contains(&state.as_str()))
        {
            Some(state) => Err(NewerFormat::Content {
                format: "ConfigMap of members",
                unknown: format!("unknown state {state:?}"),
            }),
            None => Ok(()),
        }
    }
    /// Whether this one was a member.
    pub fn is_member(&self, name: &NodeName) -> bool {
        self.0.get(name.as_str()).is_some_and(|word| word != JOINS)
    }
    /// Whether this member has left its instances to others for as long as it is away.
    pub fn is_evacuated(&self, name: &NodeName) -> bool {
        self.0.get(name.as_str()).is_some_and(|word| word == EVACUATED)
    }
}

/// What is noted of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Note {
    /// It is about to be one.
    Joins,
    /// It is one.
    Member,
    /// It is one, and others have its instances until it is back.
    Evacuated,
    /// It is none.
    None,
}

impl Kubernetes {
    /// Finds it by the service account of the pod `name`, one of a StatefulSet.
    ///
    /// # Errors
    /// [`PodError::Refused`]: this is no such pod.
    pub fn find(name: &NodeName) -> Result<Self, PodError> {
        let no = |why: String| PodError::Refused(format!("peers.services: {why}"));
        if let Ok(own) = std::env::var(NAME)
            && own != name.as_str()
        {
            return Err(no(format!(
                "this is pod {own} with the host name of {name}, whose place in the cluster is taken"
            )));
        }
        let config = Config::incluster()
            .map_err(|e| no(format!("this pod cannot ask Kubernetes: {}", stead_os::chain(&e))))?;
        let namespace = config.default_namespace.clone();
        let client = Client::try_from(config).map_err(asked("prepare to ask Kubernetes"))?;
        let Some((set, _)) = name.as_str().rsplit_once('-') else {
            return Err(no(format!("{name} is no pod of a StatefulSet: it has no number")));
        };
        let pod = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(name.to_string()),
            namespace: Some(namespace),
            uid: std::env::var(UID).ok(),
            ..ObjectReference::default()
        };
        let reporter = Reporter { controller: MANAGER.to_owned(), instance: Some(name.to_string()) };
        let recorder = Recorder::new(client.clone(), reporter);
        Ok(Self { client, set: set.to_owned(), pod, recorder })
    }

    /// Tells the addresses of the pods of Services, whenever they change. While nobody answers, the last ones stay. Never ends.
    pub async fn follow(
        &self,
        services: &[String],
        found: &watch::Sender<BTreeSet<SocketAddr>>,
        say: Say<'_>,
    ) {
        let slices: Api<EndpointSlice> = Api::default_namespaced(self.client.clone());
        let those = watcher::Config::default().labels(&format!("{SERVICE} in ({})", services.join(",")));
        let (known, writer) = reflector::store();
        let mut changes = pin!(reflector(writer, watcher(slices, those)).default_backoff());
        let mut last = None;
        while let Some(change) = changes.next().await {
            let why = change.err().map(|e| {
                format!("cannot watch the pods of {}: {}", services.join(", "), stead_os::chain(&e))
            });
            if let Some(why) = why.as_ref().filter(|_| why != last) {
                say(why.clone());
            }
            last = why;
            let slices = known.state();
            let addresses = addresses(slices.iter().map(AsRef::as_ref));
            found.send_if_modified(|old| {
                let changed = addresses != *old;
                *old = addresses;
                changed
            });
        }
    }

    /// Who has noted to be a member.
    ///
    /// # Errors
    /// Kubernetes does not answer, or has no such ConfigMap.
    pub async fn noted(&self) -> Result<Noted, PodError> {
        let map = self
            .members()
            .get(&self.set)
            .await
            .map_err(asked("read who is a member in the ConfigMap of this StatefulSet"))?;
        Ok(Noted(map.data.unwrap_or_default()))
    }

    /// Notes what `member` is.
    ///
    /// # Errors
    /// As [`Self::noted`].
    pub async fn note(&self, member: &NodeName, what: Note) -> Result<(), PodError> {
        let word = match what {
            Note::Joins => Some(JOINS),
            Note::Member => Some(MEMBER),
            Note::Evacuated => Some(EVACUATED),
            Note::None => None,
        };
        let patch = Patch::Merge(json!({ "data": { member.as_str(): word } }));
        let made = self.members().patch(&self.set, &PatchParams::default(), &patch).await;
        made.map(drop).map_err(asked("note a member in the ConfigMap of this StatefulSet"))
    }

    fn members(&self) -> Api<ConfigMap> {
        Api::default_namespaced(self.client.clone())
    }

    /// What the set wants, if the pod of this number will not come back because it wants fewer. Not so when all of the set is deleted.
    ///
    /// # Errors
    /// Kubernetes does not answer.
    pub async fn scaled_away(&self, replica: u32) -> Result<Option<Fewer>, PodError> {
        let sets: Api<StatefulSet> = Api::default_namespaced(self.client.clone());
        let set = sets.get_opt(&self.set).await.map_err(asked("read this StatefulSet"))?;
        let Some(spec) = set.filter(|set| set.metadata.deletion_timestamp.is_none()).and_then(|set| set.spec)
        else {
            return Ok(None);
        };
        let replicas = spec.replicas.unwrap_or(1).unsigned_abs();
        let seconds = spec.template.spec.and_then(|pod| pod.termination_grace_period_seconds);
        let period = Duration::from_secs(seconds.unwrap_or_default().unsigned_abs());
        // None at all are wanted when somebody wants a pause.
        Ok((replicas > 0 && replica >= replicas).then_some(Fewer { replicas, period }))
    }

    /// Makes an event of the pod, some time. Nothing depends on it.
    pub fn tell(&self, reason: &str, note: &str, is_trouble: bool) {
        // Events that differ in nothing but their notes would be counted as repetitions of the first.
        let action =
            format!("{reason}-{:08x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(note) as u32);
        let event = Event {
            type_: if is_trouble { EventType::Warning } else { EventType::Normal },
            reason: reason.to_owned(),
            note: Some(note[..note.floor_char_boundary(NOTE_BYTES)].to_owned()),
            action,
            secondary: None,
        };
        let (recorder, pod) = (self.recorder.clone(), self.pod.clone());
        tokio::spawn(async move { drop(recorder.publish(&event, &pod).await) });
    }
}

/// Makes a Secret with a cluster's authority, unless there is one. Gives whether it did.
///
/// # Errors
/// This is no pod, or it may not.
pub async fn ensure_authority(
    secret: &str,
    make: impl FnOnce() -> Result<ClusterCa, PodError>,
) -> Result<bool, PodError> {
    let config = Config::incluster()
        .map_err(|e| PodError::Refused(format!("this is no pod of Kubernetes: {}", stead_os::chain(&e))))?;
    let secrets: Api<Secret> =
        Api::default_namespaced(Client::try_from(config).map_err(asked("prepare to ask Kubernetes"))?);
    if secrets.get_opt(secret).await.map_err(asked("look for the authority's Secret"))?.is_some() {
        return Ok(false);
    }
    let made = make()?;
    let new = Secret {
        metadata: ObjectMeta { name: Some(secret.to_owned()), ..ObjectMeta::default() },
        type_: Some("kubernetes.io/tls".to_owned()),
        string_data: Some(BTreeMap::from([
            ("tls.crt".to_owned(), made.certificate_pem().to_owned()),
            ("tls.key".to_owned(), made.key_pem()),
        ])),
        ..Secret::default()
    };
    match secrets.create(&PostParams::default(), &new).await {
        Ok(_) => Ok(true),
        // Somebody else was faster.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
        Err(e) => Err(asked("make the authority's Secret")(e)),
    }
}

fn asked(what: &'static str) -> impl Fn(kube::Error) -> PodError {
    move |source| PodError::Kubernetes { what, source: Box::new(source) }
}

/// One address for each pod: of a pod with two families, the one that more pods have.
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
    fn a_pod_with_two_families_is_one_peer() {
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
        let noted =
            Noted([(old.to_string(), MEMBER.to_owned()), (new.to_string(), "later".to_owned())].into());
        assert!(noted.check(&old).is_ok() && noted.is_member(&new));
        assert!(noted.check(&new).unwrap_err().to_string().ends_with("upgrade Stead"));
    }
}
