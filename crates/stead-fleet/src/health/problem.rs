//! What health reports: each problem has a kind, a severity and a next step.

use serde::Serialize;
use std::fmt;

/// The severity of a problem, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    #[serde(rename = "well")]
    Healthy,
    /// No member could be reached.
    Unknown,
    /// The cluster works but needs attention.
    Warning,
    /// Part of the cluster does not work.
    Critical,
}

impl Level {
    /// Returns the Nagios-style exit code that monitoring systems expect.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Healthy => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unknown => 3,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Critical => "critical",
        })
    }
}

/// The kinds of problems. Alert rules depend on their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Unreachable,
    NoQuorum,
    NoLeader,
    MemberDown,
    MemberStarting,
    /// The member is down, and the engine may have evacuated it for that reason.
    MemberHealed,
    /// The member's address presents a certificate other than the cluster's.
    WrongCertificate,
    MemberBlocked,
    MemberUnknown,
    NoHeartbeat,
    /// The member cannot reach the voter that is the subject.
    VoterLinkDown,
    ClockSkew,
    CertificateExpiry,
    MixedVersions,
    UnfinishedEvacuation,
    EngineRebalancer,
    EngineWarning,
    PoolUnavailable,
    PoolUnwritable,
    PoolFull,
    DatabaseDiskFull,
    DatabaseDamaged,
    NetworkUnavailable,
    ImageDamaged,
    /// A check that this client has the access for did not give a result.
    CheckFailed,
    InstanceStopped,
    InstanceRunsTwice,
    InstanceUnmanaged,
    InterruptedMove,
    LeftoverVolume,
    VolumeMissing,
    VolumeDamaged,
    VolumeFull,
    GroupBroken,
    NoRoom,
    /// An instance's own check fails.
    ServiceDown,
    ReplicaLagging,
    BackupOverdue,
    /// A copy of an instance takes space until the user discards it.
    CopyKept,
    SettingInvalid,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub level: Level,
    pub kind: Kind,
    /// The affected member, if the problem is not cluster-wide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The affected pool, network, image, instance, peer, failure domain or check, or the type of the engine's warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The description. If `member` is set, the text continues a sentence that starts with the member's name.
    pub text: String,
    /// What to do about it.
    pub next: String,
}

impl Problem {
    pub fn new(level: Level, kind: Kind, text: impl Into<String>, next: impl Into<String>) -> Self {
        Self { level, kind, member: None, subject: None, text: text.into(), next: next.into() }
    }

    #[must_use]
    pub fn on(self, member: &str) -> Self {
        Self { member: Some(member.to_owned()), ..self }
    }

    #[must_use]
    pub fn about(self, subject: &impl ToString) -> Self {
        Self { subject: Some(subject.to_string()), ..self }
    }

    /// Returns the description, prefixed with the member's name if there is one.
    pub fn sentence(&self) -> String {
        match &self.member {
            Some(member) => format!("{member} {}", self.text),
            None => self.text.clone(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.level, self.sentence())
    }
}
