//! The steps of a sequence, and their random choice.

use super::NODES;
use crate::random::Random;
use serde::{Deserialize, Serialize};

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

pub(super) fn generate(random: &mut Random, steps: usize) -> Vec<Step> {
    let mut all = Vec::from_iter((0..steps).map(|_| step(random)));
    // Without this, most restores would be refused.
    for (save, restore) in
        [(Command::CreateSnapshot, Command::RestoreSnapshot), (Command::BackUp, Command::RestoreDatabase)]
    {
        if let Some(at) =
            all.iter().position(|step| matches!(step, Step::Run(command, _) if *command == restore))
        {
            all.insert(random.below(at as u64 + 1) as usize, Step::Run(save, None));
        }
    }
    all
}

fn step(random: &mut Random) -> Step {
    let mut below = |n: u32| random.below(n.into()) as u32;
    let node = 1 + below(NODES);
    let weighted = [
        (3, Command::Up),
        (6, Command::Scale(1 + below(NODES + 1))),
        (3, Command::Stop(node)),
        (2, Command::Start(node)),
        (2, Command::Reset(node)),
        (1, Command::Reboot(node)),
        (1, Command::Shutdown),
        (1, Command::Down),
        (3, Command::CreateSnapshot),
        (3, Command::RestoreSnapshot),
        (1, Command::DeleteSnapshot),
        (2, Command::PowerCut(node)),
        (1, Command::Pause(node)),
        (1, Command::Partition(node)),
        (2, Command::Heal),
        (2, Command::Rebalance),
        (3, Command::Evacuate(node)),
        (2, Command::RestoreMember(node)),
        (1, Command::Failover(node)),
        (2, Command::BackUp),
        (2, Command::RestoreDatabase),
    ];
    let commands = Vec::from_iter(weighted.iter().flat_map(|(weight, command)| [*command].repeat(*weight)));
    let command = commands[below(commands.len() as u32) as usize];
    let percent = below(100);
    match below(20) {
        0..=2 => Step::Recover,
        3..=8 => Step::Run(command, Some(Disturbance::Kill { percent })),
        9..=10 => Step::Run(command, Some(Disturbance::PowerCut { percent, node: 1 + below(NODES) })),
        _ => Step::Run(command, None),
    }
}
