//! Machines without a cluster, as run by `stead machine` and by pods.
//!
//! [`BootSource`] finds or builds the image that a machine file names, and [`ResolvedMachine`] turns the file into a
//! complete machine. [`Detached`] manages a machine that runs in the background: its state directory, lifecycle,
//! devices and forks.
//!
//! Running and supervising the VM is left to `stead-machine`, and building images to `stead-image`.

mod detached;
mod error;
pub mod firecracker_config;
mod host;
mod preflight;
mod resolve;
mod source;
mod temp_dir;

pub use detached::{
    Detached,
    boot_steps::BootStep,
    devices::{Adjustment, Devices},
    record::MachineRecord,
    run::{Completion, Startup},
    status::{Phase, Summary},
    usage::Usage,
};
pub use error::{DiskProblem, ForkProblem, MetadataProblem, StandaloneError};
pub use host::Host;
pub use preflight::{check_no_pipes, may_drop_connections};
pub use resolve::{
    ResolvedMachine,
    member::Member,
    params::{AgentEndpoint, Console, MachineParams, TerminalSize},
};
pub use source::{BootSource, Program, is_boot_disk, parse_container_reference};
pub use temp_dir::TempMachineDir;
