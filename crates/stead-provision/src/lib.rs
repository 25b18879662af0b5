//! Configures an instance after it has been placed on a member: runs its bootstrap script, waits for SSH, and runs
//! Ansible against it.
//!
//! Planning the steps, placing the instance and calling the engine are left to `stead_fleet::provision`.

pub mod emulator;
mod error;
mod host;
pub mod inventory;
pub mod link;
pub mod ssh;
mod steps;

pub use error::StepError;
pub use host::{AnsibleHost, find_ansible_playbook};
pub use steps::{AnsibleOptions, configure};
