//! Fault injection options, shared by `net fault` and `switch fault`.

use clap::Args;
use stead_spec::faults::{Change, parse_percent, parse_rate, parse_time};

/// Changes to a link's faults. Faults that are not mentioned stay unchanged.
#[derive(Debug, Args)]
#[group(id = "change", required = true, multiple = true)]
pub struct FaultArgs {
    /// Delay each frame, for example by 20ms.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    delay: Option<u64>,
    /// Vary each frame's delay by up to this much in either direction.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    jitter: Option<u64>,
    /// Drop this percentage of frames, for example 1%.
    #[arg(long, value_name = "P%", value_parser = parse_percent)]
    loss: Option<f64>,
    /// Duplicate this percentage of frames.
    #[arg(long, value_name = "P%", value_parser = parse_percent)]
    duplicate: Option<f64>,
    /// Reorder this percentage of frames by delaying them 5 ms.
    #[arg(long, value_name = "P%", value_parser = parse_percent)]
    reorder: Option<f64>,
    /// Rate limit, for example 10mbit. Frames that would queue for more than 200 ms are dropped. On a cluster
    /// link where the host kernel also applies other faults, the queue holds 10,000 frames instead.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Drop all frames. The machine's interface stays up.
    #[arg(long)]
    down: bool,
    /// Undo --down, and restore the carrier of a cluster's link.
    #[arg(long, conflicts_with = "down")]
    up: bool,
    /// Clear all existing faults before applying the other options.
    #[arg(long)]
    clear: bool,
}

impl FaultArgs {
    pub fn change(&self) -> Change {
        Change {
            clear: self.clear,
            delay_us: self.delay,
            jitter_us: self.jitter,
            loss_percent: self.loss,
            duplicate_percent: self.duplicate,
            reorder_percent: self.reorder,
            rate_bits: self.rate,
            down: (self.down || self.up).then_some(self.down),
        }
    }
}
