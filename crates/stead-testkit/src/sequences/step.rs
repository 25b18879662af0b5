//! The steps of a sequence, and their random choice.

use super::NODES;
use crate::random::Random;
use serde::{Deserialize, Serialize};
use std::array;

/// A command of Stead. A number is that of a node, except in `Scale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Up,
    Scale(u32),
    Stop(u32),
    Start(u32),
    Reset(u32),
    Reboot(u32),
    /// `down --keep-disks`.
    Shutdown,
    Down,
    CreateSnapshot,
    RestoreSnapshot,
    DeleteSnapshot,
    PowerCut(u32),
    Pause(u32),
    Partition(u32),
    Heal,
    Rebalance,
    Evacuate(u32),
    /// `fleet restore`.
    RestoreMember(u32),
    Failover(u32),
    BackUp,
    RestoreDatabase,
}

impl Command {
    pub fn is_fleet(self) -> bool {
        use Command::{BackUp, Evacuate, Failover, Rebalance, RestoreDatabase, RestoreMember};
        matches!(self, Rebalance | Evacuate(_) | RestoreMember(_) | Failover(_) | BackUp | RestoreDatabase)
    }

    /// Returns the ways to give this command work to do, or to make that work hard. Without them, most commands would be
    /// refused or change nothing.
    fn preparations(self, node: u32) -> Vec<Vec<Self>> {
        let any = |commands: &[Self]| Vec::from_iter(commands.iter().map(|command| vec![*command]));
        match self {
            Self::Up => any(&[Self::Down, Self::Shutdown, Self::Stop(node)]),
            Self::Scale(size @ ..NODES) => {
                any(&[Self::Stop(size + 1), Self::PowerCut(size + 1), Self::Scale(NODES)])
            }
            Self::Start(node) => any(&[Self::Stop(node), Self::PowerCut(node)]),
            Self::RestoreSnapshot | Self::DeleteSnapshot => any(&[Self::CreateSnapshot]),
            Self::Heal => any(&[Self::Pause(node), Self::Partition(node)]),
            Self::Rebalance => vec![vec![Self::Scale(1), Self::Scale(NODES)]],
            Self::RestoreMember(node) => any(&[Self::Evacuate(node)]),
            Self::Failover(node) => any(&[Self::PowerCut(node), Self::Pause(node), Self::Partition(node)]),
            Self::RestoreDatabase => vec![vec![Self::BackUp], vec![Self::BackUp, Self::Evacuate(node)]],
            _ => Vec::new(),
        }
    }
}

/// Something that happens while a command runs, after `percent` of its usual duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disturbance {
    Kill { percent: u32 },
    PowerCut { percent: u32, node: u32 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Run(Command, Option<Disturbance>),
    /// See [`System::recover`](super::System::recover). Every sequence also starts and ends with it.
    Recover,
}

/// How many kinds of commands one sequence is made of.
const KINDS: usize = 5;
/// How many steps can separate a command from its preparation.
const MAX_DISTANCE: usize = 3;

/// Generates at least `steps` steps.
///
/// A bug often needs two or three particular commands on the same node. They meet far more often if a sequence has only a
/// few kinds of commands and prefers one node (Groce et al., "Swarm Testing", 2012).
pub(super) fn generate(random: &mut Random, steps: usize, supports: impl Fn(Command) -> bool) -> Vec<Step> {
    let mut below = |n: usize| random.below(n as u64) as usize;
    let supported = |mut commands: Vec<Command>| {
        commands.retain(|command| supports(*command));
        commands
    };
    let kinds: [usize; KINDS] = array::from_fn(|_| below(supported(weighted(1, 1)).len()));
    let preferred = below(NODES as usize);
    let mut all = Vec::new();
    while all.len() < steps {
        let node = 1 + if below(2) == 0 { preferred } else { below(NODES as usize) } as u32;
        let size = 1 + below(NODES as usize + 1) as u32;
        let command = supported(weighted(node, size))[kinds[below(KINDS)]];
        let percent = below(100) as u32;
        let disturbance = match below(20) {
            0..=2 => {
                all.push(Step::Recover);
                continue;
            }
            3..=8 => Some(Disturbance::Kill { percent }),
            9..=10 => Some(Disturbance::PowerCut { percent, node: 1 + below(NODES as usize) as u32 }),
            _ => None,
        };
        let mut preparations = command.preparations(node);
        if !preparations.is_empty() && below(4) > 0 {
            let chosen = supported(preparations.swap_remove(below(preparations.len())));
            let at = all.len().saturating_sub(below(MAX_DISTANCE + 1));
            all.splice(at..at, chosen.into_iter().map(|command| Step::Run(command, None)));
        }
        all.push(Step::Run(command, disturbance));
    }
    all
}

/// Returns every kind of command, the more important ones several times.
fn weighted(node: u32, size: u32) -> Vec<Command> {
    let weights = [
        (3, Command::Up),
        (6, Command::Scale(size)),
        (3, Command::Stop(node)),
        (1, Command::Start(node)),
        (2, Command::Reset(node)),
        (1, Command::Reboot(node)),
        (1, Command::Shutdown),
        (1, Command::Down),
        (2, Command::CreateSnapshot),
        (3, Command::RestoreSnapshot),
        (1, Command::DeleteSnapshot),
        (2, Command::PowerCut(node)),
        (1, Command::Pause(node)),
        (1, Command::Partition(node)),
        (1, Command::Heal),
        (2, Command::Rebalance),
        (4, Command::Evacuate(node)),
        (3, Command::RestoreMember(node)),
        (3, Command::Failover(node)),
        (1, Command::BackUp),
        (3, Command::RestoreDatabase),
    ];
    weights.iter().flat_map(|(weight, command)| [*command].repeat(*weight)).collect()
}
