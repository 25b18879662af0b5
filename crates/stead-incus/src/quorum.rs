//! Detects loss of database quorum by probing each cluster member directly.
//!
//! A cluster without quorum cannot list its members, so this module caches the member list. It also aborts requests
//! that hang because quorum is lost. Recovering the cluster is left to the caller.

use crate::{Client, Dialect, Endpoint, Error, client::PingResponse, tls, types::Member};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::{io, path::Path, time::Duration};
use stead_core::format::{Format, NewerFormat, Stored};
use stead_core::{Failure, FailureKind};
use stead_files::Durability;
use tokio::time::{Instant, sleep};

/// How long a database request may take before the members are probed. This delay and [`PROBE_TIMEOUT`] add up to less
/// than 3 s.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(750);

/// The longest interval between probes. The interval grows while a request is pending, because a valid request can take
/// minutes.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for an unauthenticated `GET /1.0`. This normally takes milliseconds, unless the host's CPUs are overloaded.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2000);

/// A longer probe timeout, for callers that must not mistake a busy member for a dead one.
const SLOW_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_CONCURRENT_PROBES: usize = 32;

/// A cached entry from the cluster's member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownMember {
    /// The member name.
    pub name: String,
    /// The member's address, as `address:port`.
    pub address: String,
    /// Whether the member is a database voter.
    pub votes: bool,
}

impl KnownMember {
    /// Converts an entry from the cluster's member list.
    pub fn from_member(member: &Member) -> Self {
        let address = member.url.trim_start_matches("https://").to_owned();
        Self { name: member.server_name.clone(), address, votes: member.is_voter() }
    }
}

/// The cached member list of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberList {
    /// The SHA-256 fingerprint of the cluster certificate.
    pub fingerprint: String,
    /// The members, as the cluster last listed them.
    pub members: Vec<KnownMember>,
}

impl Stored for MemberList {
    const FORMAT: Format = Format::new("member list");
}

impl MemberList {
    /// Reads the cached list. Returns an empty list if the file is missing or unreadable.
    pub fn read(path: &Path) -> Self {
        stead_files::read_json(path).ok().flatten().unwrap_or_default()
    }

    /// Writes the list to `path` if it has changed.
    ///
    /// # Errors
    /// Fails if the file cannot be written or was written by a newer Stead release.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        match stead_files::read_json::<Self>(path) {
            Err(e) if NewerFormat::find(&e).is_some() => return Err(e),
            Ok(known) if *self == *known.as_ref().unwrap_or(&Self::default()) => return Ok(()),
            _ => {}
        }
        stead_files::private_dir(path.parent().unwrap_or(Path::new(".")))?;
        stead_files::write_json(path, self, Durability::Durable)
    }

    /// Returns the member names.
    pub fn names(&self) -> Vec<&str> {
        self.members.iter().map(|m| m.name.as_str()).collect()
    }

    /// Checks which members are reachable, with a timeout of 2 s.
    pub async fn probe(&self) -> ProbeResult {
        self.probe_with_timeout(PROBE_TIMEOUT).await
    }

    /// Like [`Self::probe`], but retries with a longer timeout if quorum appears to be lost. On an overloaded host, a
    /// healthy member can take many seconds to respond. A stopped daemon is still detected immediately.
    pub async fn probe_with_retry(&self) -> ProbeResult {
        let found = self.probe().await;
        if found.is_lost() { self.probe_with_timeout(SLOW_PROBE_TIMEOUT).await } else { found }
    }

    async fn probe_with_timeout(&self, timeout: Duration) -> ProbeResult {
        self.contact_all(timeout).await.as_slice().into()
    }

    /// Probes every member like [`Self::probe_with_retry`], and returns the detailed result for each.
    pub async fn ping_all(&self) -> Vec<(KnownMember, Reachability)> {
        let results = self.contact_all(PROBE_TIMEOUT).await;
        let is_lost = ProbeResult::from(results.as_slice()).is_lost();
        if is_lost { self.contact_all(SLOW_PROBE_TIMEOUT).await } else { results }
    }

    async fn contact_all(&self, timeout: Duration) -> Vec<(KnownMember, Reachability)> {
        stream::iter(self.members.clone())
            .map(|member| async move {
                let endpoint = Endpoint::Https {
                    address: member.address.clone(),
                    fingerprint: self.fingerprint.clone(),
                    identity: None,
                };
                // This request is the same for both engines, so the dialect does not matter.
                let request = async { Client::new(Dialect::Incus, endpoint)?.ping(None).await };
                let contact = async {
                    match Reachability::from(request.await) {
                        Reachability::Silent => self.explain_failure(&member.address, timeout).await,
                        reachability => reachability,
                    }
                };
                let result = tokio::time::timeout(timeout, contact).await;
                (member, result.unwrap_or(Reachability::Silent))
            })
            .buffered(MAX_CONCURRENT_PROBES)
            .collect()
            .await
    }

    /// Checks whether a request failed because of the server's certificate, which the TLS error does not show.
    async fn explain_failure(&self, address: &str, timeout: Duration) -> Reachability {
        match tls::fetch_certificate(address, timeout).await {
            Ok(presented) if tls::fingerprint(&presented) != self.fingerprint => {
                Reachability::OtherCertificate
            }
            _ => Reachability::Silent,
        }
    }
}

/// The result of sending an unauthenticated `GET /1.0` to a member.
#[derive(Debug, Clone, PartialEq)]
pub enum Reachability {
    /// The API responded.
    Ready(Box<PingResponse>),
    /// The daemon is running but its API is not ready. It is starting, or is waiting for quorum or for other members to
    /// be upgraded.
    Starting,
    /// The connection was refused, so the host is up but the daemon is not.
    Refused,
    /// The request timed out, or failed for another reason.
    Silent,
    /// The server presented a certificate other than the cluster's. The member has missed a renewal, or a different server
    /// has its address.
    OtherCertificate,
}

impl From<Result<PingResponse, Error>> for Reachability {
    fn from(result: Result<PingResponse, Error>) -> Self {
        match result {
            Ok(response) => Self::Ready(Box::new(response)),
            Err(Error::Api { code: 503, .. }) => Self::Starting,
            Err(Error::Connect { source, .. }) if source.kind() == io::ErrorKind::ConnectionRefused => {
                Self::Refused
            }
            Err(_) => Self::Silent,
        }
    }
}

impl From<&[(KnownMember, Reachability)]> for ProbeResult {
    fn from(results: &[(KnownMember, Reachability)]) -> Self {
        let is_up = |result: &Reachability| matches!(result, Reachability::Ready(_));
        Self { members: results.iter().map(|(member, result)| (member.clone(), is_up(result))).collect() }
    }
}

/// The reachability of each member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResult {
    /// Each member, and whether it is reachable.
    pub members: Vec<(KnownMember, bool)>,
}

impl ProbeResult {
    fn count(&self, predicate: impl Fn(&(KnownMember, bool)) -> bool) -> usize {
        self.members.iter().filter(|m| predicate(m)).count()
    }

    /// Returns whether quorum is lost, meaning that at most half of the voters are reachable. If it is not known which
    /// members are voters, all members are counted as voters.
    ///
    /// Returns false if no member is reachable, because the problem may be this host's network.
    pub fn is_lost(&self) -> bool {
        let unknown = self.count(|(m, _)| m.votes) == 0;
        let (voters, reachable) =
            (self.count(|(m, _)| m.votes || unknown), self.count(|(m, up)| (m.votes || unknown) && *up));
        reachable * 2 <= voters && self.count(|(_, up)| *up) > 0
    }
}

/// Runs a request that needs the cluster database, and aborts it if the cluster has lost quorum.
///
/// Without quorum, such requests fail late or hang. If the request is slow, `probe` is called to check the members
/// directly.
///
/// # Errors
/// The outer result is [`NoQuorum`] if quorum is lost. The inner result is the result of the request itself.
pub async fn with_quorum_check<T, E>(
    probe: impl AsyncFn() -> ProbeResult,
    request: impl Future<Output = Result<T, E>>,
) -> Result<Result<T, E>, NoQuorum> {
    let started = Instant::now();
    let lost = async {
        let mut delay = FIRST_PROBE_DELAY;
        loop {
            sleep(delay).await;
            let found = probe().await;
            if found.is_lost() {
                return found;
            }
            delay = (delay * 2).min(MAX_PROBE_INTERVAL);
        }
    };
    let error = tokio::select! {
        result = request => match result {
            Ok(result) => return Ok(Ok(result)),
            // A fast failure cannot be caused by lost quorum.
            Err(error) if started.elapsed() < FIRST_PROBE_DELAY => return Ok(Err(error)),
            Err(error) => error,
        },
        lost = lost => return Err(lost.into()),
    };
    let found = probe().await;
    if found.is_lost() { Err(found.into()) } else { Ok(Err(error)) }
}

/// The cluster database has lost quorum, so requests that need it cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has no quorum: {}{} {} unreachable", self.votes(), offline.join(", "), if offline.len() == 1 { "is" } else { "are" })]
pub struct NoQuorum {
    /// The unreachable members.
    pub offline: Vec<String>,
    /// The number of database voters, or 0 if unknown.
    pub voters: usize,
    /// The number of reachable voters.
    pub answering: usize,
}

impl NoQuorum {
    fn votes(&self) -> String {
        let Self { voters, answering, .. } = self;
        let verb = if *answering == 1 { "is" } else { "are" };
        match voters {
            0 => String::new(),
            _ => format!(
                "{answering} of {voters} database voters {verb} reachable, but {} are required; ",
                voters / 2 + 1
            ),
        }
    }
}

impl From<ProbeResult> for NoQuorum {
    fn from(probed: ProbeResult) -> Self {
        Self {
            voters: probed.count(|(m, _)| m.votes),
            answering: probed.count(|(m, up)| m.votes && *up),
            offline: probed.members.into_iter().filter(|(_, up)| !up).map(|(m, _)| m.name).collect(),
        }
    }
}

impl Failure for NoQuorum {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::Failed
    }
    fn hint(&self) -> Option<String> {
        let needed = match self.voters {
            0 => "the unreachable members".to_owned(),
            voters => {
                format!("{} of the unreachable members", voters / 2 + 1 - self.answering.min(voters / 2))
            }
        };
        Some(format!("start {needed}; instances on the other members keep running"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(members: &[(&str, bool, bool)]) -> ProbeResult {
        let known = |name: &str, votes| KnownMember { name: name.into(), address: String::new(), votes };
        ProbeResult { members: members.iter().map(|(name, votes, up)| (known(name, *votes), *up)).collect() }
    }

    #[test]
    fn quorum_needs_a_majority_of_voters() {
        assert!(probed(&[("a", true, true), ("b", true, false), ("c", true, false)]).is_lost());
        assert!(!probed(&[("a", true, true), ("b", true, true), ("c", true, false)]).is_lost());
        // Members that are not voters do not affect quorum.
        assert!(!probed(&[("a", true, true), ("b", false, false), ("c", false, false)]).is_lost());
        assert!(probed(&[("a", true, true), ("b", true, false), ("c", false, true)]).is_lost());
        // No member is reachable, so the problem may be on this host.
        assert!(!probed(&[("a", true, false), ("b", true, false)]).is_lost());
        assert!(!probed(&[]).is_lost());
    }

    #[test]
    fn error_names_offline_members_and_required_votes() {
        let lost = NoQuorum::from(probed(&[("a", true, true), ("b", true, false), ("c", true, false)]));
        assert_eq!(
            lost.to_string(),
            "the cluster has no quorum: 1 of 3 database voters is reachable, but 2 are required; b, c are unreachable"
        );
        assert!(lost.hint().unwrap().starts_with("start 1 of the unreachable members"));
        let lost = NoQuorum::from(probed(&[("a", true, true), ("b", true, false)]));
        assert!(lost.to_string().ends_with("2 are required; b is unreachable"), "{lost}");
    }

    #[test]
    fn all_members_count_when_voters_are_unknown() {
        let of_four = |up: usize| probed(&[0, 1, 2, 3].map(|i| (["a", "b", "c", "d"][i], false, i < up)));
        assert!(!of_four(3).is_lost() && of_four(2).is_lost() && !of_four(0).is_lost());
        let lost = NoQuorum::from(of_four(2));
        assert_eq!(lost.to_string(), "the cluster has no quorum: c, d are unreachable");
        assert!(lost.hint().unwrap().starts_with("start the unreachable members;"));
    }

    #[test]
    fn member_list_is_cached() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fleet/f00.members");
        let member = Member {
            server_name: "a".into(),
            url: "https://10.0.0.1:8443".into(),
            roles: vec!["database-leader".into(), "database".into()],
            ..Member::default()
        };
        let members = vec![KnownMember::from_member(&member)];
        assert_eq!(
            members[0],
            KnownMember { name: "a".into(), address: "10.0.0.1:8443".into(), votes: true }
        );
        let known = MemberList { fingerprint: "f00".into(), members };
        known.write(&path).unwrap();
        assert_eq!(MemberList::read(&path), known);
        assert_eq!(MemberList::read(dir.path()), MemberList::default());
    }

    #[tokio::test]
    async fn slow_request_is_aborted_only_without_quorum() {
        let answer = |up: bool| async move {
            let probe = async || probed(&[("a", true, true), ("b", true, up), ("c", true, false)]);
            let late = async {
                sleep(FIRST_PROBE_DELAY * 3).await;
                Ok::<_, ()>(7)
            };
            with_quorum_check(probe, late).await
        };
        assert_eq!(answer(true).await, Ok(Ok(7)));
        assert_eq!(answer(false).await.unwrap_err().offline, ["b", "c"]);
    }
}
