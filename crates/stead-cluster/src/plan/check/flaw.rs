//! The ways in which a plan can fail verification.

use crate::plan::StepId;
use stead_core::NodeName;

/// A rule that a plan violates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Flaw {
    #[error("duplicate step number {step}")]
    DuplicateStep { step: StepId },
    #[error("step {step} depends on step {on}, which is not in the plan")]
    WaitsForUnknown { step: StepId, on: StepId },
    #[error("step {step} depends on step {on}, which does not precede it")]
    WaitsForLater { step: StepId, on: StepId },
    #[error("step {step} refers to unknown node {node}")]
    UnknownNode { step: StepId, node: NodeName },
    #[error("step {step} brings up {node}, which is not in the cluster file")]
    NotDesired { step: StepId, node: NodeName },
    #[error("step {step} removes {node}, which is still in the cluster file")]
    StillDesired { step: StepId, node: NodeName },
    #[error("step {step} requires an engine, but the cluster has none")]
    NoEngine { step: StepId },
    #[error("step {step} makes a change that the command did not ask for")]
    Unrequested { step: StepId },
    #[error("the steps of {node} do not bring it to the requested power state in the requested way")]
    WrongPower { node: NodeName },
    #[error("members that shut down together must stop their workloads first, and then their daemons")]
    NotTogether,
    #[error("the plan must reconcile the network in exactly one step")]
    Network,
    #[error("step {step} does not wait for the network")]
    BeforeNetwork { step: StepId },
    #[error("steps {first} and {second} act on the same machine and could run concurrently")]
    Unordered { first: StepId, second: StepId },
    #[error("step {step} starts {node}, which is already running at that point")]
    StartsRunning { step: StepId, node: NodeName },
    #[error("step {step} starts {node}, but no later step waits for its agent or services")]
    NotAwaited { step: StepId, node: NodeName },
    #[error("{node} is not guaranteed to be running when the plan ends")]
    NotRunning { node: NodeName },
    #[error("{node} does not have its desired configuration when the plan ends")]
    NotAsDesired { node: NodeName },
    #[error("step {step} gives {node} a binary that it should not run, or at a time when it may be down")]
    WrongReplacement { step: StepId, node: NodeName },
    #[error(
        "step {first} replaces a binary on a control plane, and could run concurrently with step {second}"
    )]
    ConcurrentReplacements { first: StepId, second: StepId },
    #[error("{node} starts on a remote, but is not assigned to one of the remote's members")]
    NotPlaced { node: NodeName },
    #[error("{node} is assigned to a member of a remote, but does not start on a clustered remote")]
    PlacedNeedlessly { node: NodeName },
    #[error("step {step} kills {node}, which could lose data")]
    KillsData { step: StepId, node: NodeName },
    #[error("step {step} must save the state of {node} if, and only if, that state is in memory")]
    SavesWrongly { step: StepId, node: NodeName },
    #[error("the plan deletes {what} on {node} without listing it")]
    DeletesUnlisted { node: NodeName, what: String },
    #[error("the plan lists {what} on {node} as deleted, but no step deletes it")]
    ListedNotDeleted { node: NodeName, what: String },
    #[error("step {step} initialises the engine's cluster a second time")]
    InitialisesTwice { step: StepId },
    #[error("step {step}: {node} is booted with the wrong role for initialising the engine's cluster")]
    WrongRole { step: StepId, node: NodeName },
    #[error("step {step} initialises a new engine cluster, but {node} still has the state of the old one")]
    ForgetsState { step: StepId, node: NodeName },
    #[error("step {step} waits for member {node}, but that node is not a member")]
    NoMember { step: StepId, node: NodeName },
    #[error("step {step} replaces the membership of {node}, which still has its state")]
    HasState { step: StepId, node: NodeName },
    #[error("{node} is not guaranteed to be an online member when the plan ends")]
    NeverMember { node: NodeName },
    #[error("step {step} readmits {node}, but no removal of that node was started")]
    NotLeaving { step: StepId, node: NodeName },
    #[error("other steps depend on {node}, but the plan does not first roll back its interrupted removal")]
    NotReadmitted { node: NodeName },
    #[error("step {step} sends a request about {node} to that same node instead of to another member")]
    ThroughItself { step: StepId, node: NodeName },
    #[error("step {step} runs via {through}, which is not guaranteed to be an online member at that point")]
    ThroughNoMember { step: StepId, through: NodeName },
    #[error("step {step} runs via {through}, which is a worker and not a control plane")]
    ThroughWorker { step: StepId, through: NodeName },
    #[error("step {step} stops control plane {node} before a backup is saved")]
    NoBackup { step: StepId, node: NodeName },
    #[error("step {step} stops {node} without draining it, although other nodes could take its pods")]
    NotDrained { step: StepId, node: NodeName },
    #[error("{node} is drained for a restart and never uncordoned")]
    StaysDrained { node: NodeName },
    #[error("step {step} stops {node} while {away} may be offline, which puts quorum at risk")]
    QuorumAtRisk { step: StepId, node: NodeName, away: NodeName },
    #[error("step {step} changes the membership while {node} is restarting")]
    ChangesDuringRestart { step: StepId, node: NodeName },
    #[error("the plan does not end by waiting for all members to be online")]
    NotSteady,
    #[error("{node} is not in the cluster file, but the plan does not delete it")]
    NotDeleted { node: NodeName },
    #[error("step {step} deletes {node} without stopping it first")]
    DeletesRunning { step: StepId, node: NodeName },
    #[error("step {step} stops {node} permanently before it is evacuated and removed from the engine")]
    StopsMember { step: StepId, node: NodeName },
    #[error("step {step} stops {node} permanently while the removal of a member can still be refused")]
    StopsBeforeRemovals { step: StepId, node: NodeName },
    #[error(
        "the plan must wipe exactly the listed disks of {node}, only if it is named, and only after its removal"
    )]
    WrongWipe { node: NodeName },
    #[error("the plan must end by replacing exactly the keys that retired servers knew")]
    KeysStayTrusted,
    #[error("step {step} removes {node} before the remaining nodes are healthy")]
    RemovesTooEarly { step: StepId, node: NodeName },
}
