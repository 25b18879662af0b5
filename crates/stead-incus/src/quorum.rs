//! Whether the members that answer are a majority of the cluster's database, asked of each member itself.
//!
//! Owns the memory of members, for a cluster that cannot list them any more, the judgement, and the watch over requests that
//! need the database. Does not restore anything.

use crate::{Client, Dialect, Endpoint, Error, client::Greeting, types::Member};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::{io, path::Path, time::Duration};
use stead_files::Durability;
use stead_model::format::{Format, NewerFormat, Stored};
use stead_model::{Failure, FailureKind};
use tokio::time::{Instant, sleep};

/// After this long without an answer from the database, the members themselves are asked. With [`PROBE`] less than 3 s.
const SILENCE: Duration = Duration::from_millis(750);

/// Members are asked less and less often while a request goes on, which may take minutes: at last with this pause.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// How long a member may take to answer the request that every server answers to everybody: it takes milliseconds, unless the
/// host has much more work than processors.
const PROBE: Duration = Duration::from_millis(2000);

/// The same for whoever would rather wait than take a busy member for a dead one.
const PATIENT_PROBE: Duration = Duration::from_secs(10);

/// How many members are probed at the same time.
const AT_ONCE: usize = 32;

/// A member, as it was when the cluster last listed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownMember {
    /// Its name.
    pub name: String,
    /// `address:port`.
    pub address: String,
    /// Whether it holds the database and votes.
    pub votes: bool,
}

impl KnownMember {
    /// From the cluster's list.
    pub fn of(member: &Member) -> Self {
        let votes = |role: &String| role == "database" || role == "database-leader";
        // Old servers have no roles.
        let votes = member.roles.iter().any(votes) || member.roles.is_empty() && member.database;
        let address = member.url.trim_start_matches("https://").to_owned();
        Self { name: member.server_name.clone(), address, votes }
    }
}

/// The members of one cluster, as they were when it last listed them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Known {
    /// SHA-256 of the certificate that all members share.
    pub fingerprint: String,
    /// The members.
    pub members: Vec<KnownMember>,
}

impl Stored for Known {
    const FORMAT: Format = Format::new("member list");
}

impl Known {
    /// What a file remembers. A memory that cannot be read is none.
    pub fn read(path: &Path) -> Self {
        stead_files::read_json(path).ok().flatten().unwrap_or_default()
    }

    /// Writes them down, if they have changed.
    ///
    /// # Errors
    /// The file cannot be written, or a newer Stead wrote it.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        match stead_files::read_json::<Self>(path) {
            Err(e) if NewerFormat::find(&e).is_some() => return Err(e),
            Ok(known) if *self == *known.as_ref().unwrap_or(&Self::default()) => return Ok(()),
            _ => {}
        }
        stead_files::private_dir(path.parent().unwrap_or(Path::new(".")))?;
        stead_files::write_json(path, self, Durability::Durable)
    }

    /// Their names.
    pub fn names(&self) -> Vec<&str> {
        self.members.iter().map(|m| m.name.as_str()).collect()
    }

    /// Asks every member whether it is there; the answer takes 2 s at most.
    pub async fn probe(&self) -> Probed {
        self.probe_for(PROBE).await
    }

    /// The same, but if no majority has answered they are asked again, and given time: on a host with much more work than
    /// processors a living member may need many seconds. One whose daemon has ended still counts as away at once.
    pub async fn probe_patiently(&self) -> Probed {
        let found = self.probe().await;
        if found.is_lost() { self.probe_for(PATIENT_PROBE).await } else { found }
    }

    async fn probe_for(&self, patience: Duration) -> Probed {
        self.greet_for(patience).await.as_slice().into()
    }

    /// Asks every member as [`Self::probe_patiently`] does, and tells apart how each answers.
    pub async fn greet(&self) -> Vec<(KnownMember, Contact)> {
        let greeted = self.greet_for(PROBE).await;
        let is_lost = Probed::from(greeted.as_slice()).is_lost();
        if is_lost { self.greet_for(PATIENT_PROBE).await } else { greeted }
    }

    async fn greet_for(&self, patience: Duration) -> Vec<(KnownMember, Contact)> {
        stream::iter(self.members.clone())
            .map(|member| async move {
                let endpoint = Endpoint::Https {
                    address: member.address.clone(),
                    fingerprint: self.fingerprint.clone(),
                    identity: None,
                };
                // Both engines answer this request alike.
                let answers = async { Client::new(Dialect::Incus, endpoint)?.greet(None).await };
                let answered = tokio::time::timeout(patience, answers).await;
                (member, answered.map_or(Contact::Silent, Contact::from))
            })
            .buffered(AT_ONCE)
            .collect()
            .await
    }
}

/// How a member answers the request that every server answers to everybody.
#[derive(Debug, Clone, PartialEq)]
pub enum Contact {
    /// Its API answers.
    Ready(Box<Greeting>),
    /// Its daemon runs, but its API does not answer yet: it starts, waits for a majority, or waits for other members to be
    /// upgraded.
    Starting,
    /// Its host refuses the connection: no daemon listens.
    Refused,
    /// Nothing answers in time, or something else does.
    Silent,
}

impl From<Result<Greeting, Error>> for Contact {
    fn from(answered: Result<Greeting, Error>) -> Self {
        match answered {
            Ok(greeting) => Self::Ready(Box::new(greeting)),
            Err(Error::Api { code: 503, .. }) => Self::Starting,
            Err(Error::Connect { source, .. }) if source.kind() == io::ErrorKind::ConnectionRefused => {
                Self::Refused
            }
            Err(_) => Self::Silent,
        }
    }
}

impl From<&[(KnownMember, Contact)]> for Probed {
    fn from(greeted: &[(KnownMember, Contact)]) -> Self {
        let is_up = |contact: &Contact| matches!(contact, Contact::Ready(_));
        Self { members: greeted.iter().map(|(member, contact)| (member.clone(), is_up(contact))).collect() }
    }
}

/// Which members answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probed {
    /// Each member, and whether it answered.
    pub members: Vec<(KnownMember, bool)>,
}

impl Probed {
    fn count(&self, fits: impl Fn(&(KnownMember, bool)) -> bool) -> usize {
        self.members.iter().filter(|m| fits(m)).count()
    }

    /// Whether the voters that answer are no majority; where it is not known who votes, half of all members must be away. Where
    /// nobody answers, members may only be out of reach from here: nothing is concluded from that.
    pub fn is_lost(&self) -> bool {
        let unknown = self.count(|(m, _)| m.votes) == 0;
        let (voters, answer) =
            (self.count(|(m, _)| m.votes || unknown), self.count(|(m, up)| (m.votes || unknown) && *up));
        answer * 2 <= voters && self.count(|(_, up)| *up) > 0
    }
}

/// The answer to requests that need the cluster's database. Without a majority they are refused late, or never answered: when
/// they take long or fail, `probe` asks the members themselves whether they are there.
///
/// # Errors
/// [`NoQuorum`]; any other error is in the answer.
pub async fn by_majority<T, E>(
    probe: impl AsyncFn() -> Probed,
    answer: impl Future<Output = Result<T, E>>,
) -> Result<Result<T, E>, NoQuorum> {
    let began = Instant::now();
    let lost = async {
        let mut pause = SILENCE;
        loop {
            sleep(pause).await;
            let found = probe().await;
            if found.is_lost() {
                return found;
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    };
    let error = tokio::select! {
        answered = answer => match answered {
            Ok(answered) => return Ok(Ok(answered)),
            // With a majority a request is refused at once, if it is.
            Err(error) if began.elapsed() < SILENCE => return Ok(Err(error)),
            Err(error) => error,
        },
        lost = lost => return Err(lost.into()),
    };
    let found = probe().await;
    if found.is_lost() { Err(found.into()) } else { Ok(Err(error)) }
}

/// The database has no majority, so the cluster answers nothing that needs it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has no quorum: {}{} {} not answer", self.votes(), offline.join(", "), if offline.len() == 1 { "does" } else { "do" })]
pub struct NoQuorum {
    /// Members that do not answer.
    pub offline: Vec<String>,
    /// Members that hold the database; 0: not known.
    pub voters: usize,
    /// Those of them that answer.
    pub answering: usize,
}

impl NoQuorum {
    fn votes(&self) -> String {
        let Self { voters, answering, .. } = self;
        let answer = if *answering == 1 { "answers" } else { "answer" };
        match voters {
            0 => String::new(),
            _ => format!(
                "of the {voters} members that hold its database {answering} {answer}, and {} are needed; ",
                voters / 2 + 1
            ),
        }
    }
}

impl From<Probed> for NoQuorum {
    fn from(probed: Probed) -> Self {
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
            0 => "them".to_owned(),
            voters => format!("{} of them", voters / 2 + 1 - self.answering.min(voters / 2)),
        };
        Some(format!("start {needed}; instances on the other members go on running meanwhile"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(members: &[(&str, bool, bool)]) -> Probed {
        let known = |name: &str, votes| KnownMember { name: name.into(), address: String::new(), votes };
        Probed { members: members.iter().map(|(name, votes, up)| (known(name, *votes), *up)).collect() }
    }

    #[test]
    fn a_majority_of_the_voters_is_needed() {
        assert!(probed(&[("a", true, true), ("b", true, false), ("c", true, false)]).is_lost());
        assert!(!probed(&[("a", true, true), ("b", true, true), ("c", true, false)]).is_lost());
        // Others do not vote.
        assert!(!probed(&[("a", true, true), ("b", false, false), ("c", false, false)]).is_lost());
        assert!(probed(&[("a", true, true), ("b", true, false), ("c", false, true)]).is_lost());
        // Out of reach from here.
        assert!(!probed(&[("a", true, false), ("b", true, false)]).is_lost());
        assert!(!probed(&[]).is_lost());
    }

    #[test]
    fn the_offline_members_and_the_majority_are_named() {
        let lost = NoQuorum::from(probed(&[("a", true, true), ("b", true, false), ("c", true, false)]));
        assert_eq!(
            lost.to_string(),
            "the cluster has no quorum: of the 3 members that hold its database 1 answers, and 2 are needed; b, c do \
             not answer"
        );
        assert!(lost.hint().unwrap().starts_with("start 1 of them"));
        let lost = NoQuorum::from(probed(&[("a", true, true), ("b", true, false)]));
        assert!(lost.to_string().ends_with("2 are needed; b does not answer"), "{lost}");
    }

    #[test]
    fn without_knowing_who_votes_half_of_all_must_be_away() {
        let of_four = |up: usize| probed(&[0, 1, 2, 3].map(|i| (["a", "b", "c", "d"][i], false, i < up)));
        assert!(!of_four(3).is_lost() && of_four(2).is_lost() && !of_four(0).is_lost());
        let lost = NoQuorum::from(of_four(2));
        assert_eq!(lost.to_string(), "the cluster has no quorum: c, d do not answer");
        assert!(lost.hint().unwrap().starts_with("start them;"));
    }

    #[test]
    fn members_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fleet/f00.members");
        let member = Member {
            server_name: "a".into(),
            url: "https://10.0.0.1:8443".into(),
            roles: vec!["database-leader".into(), "database".into()],
            ..Member::default()
        };
        let members = vec![KnownMember::of(&member)];
        assert_eq!(
            members[0],
            KnownMember { name: "a".into(), address: "10.0.0.1:8443".into(), votes: true }
        );
        let known = Known { fingerprint: "f00".into(), members };
        known.write(&path).unwrap();
        assert_eq!(Known::read(&path), known);
        assert_eq!(Known::read(dir.path()), Known::default());
    }

    #[tokio::test]
    async fn what_is_answered_late_is_not_given_up_while_a_majority_is_there() {
        let answer = |up: bool| async move {
            let probe = async || probed(&[("a", true, true), ("b", true, up), ("c", true, false)]);
            let late = async {
                sleep(SILENCE * 3).await;
                Ok::<_, ()>(7)
            };
            by_majority(probe, late).await
        };
        assert_eq!(answer(true).await, Ok(Ok(7)));
        assert_eq!(answer(false).await.unwrap_err().offline, ["b", "c"]);
    }
}
