//! Places an instance and configures it: runs its bootstrap script, waits for SSH, and runs Ansible against it.
//!
//! [`instance`] plans the steps, and runs those that go through the engine.

pub mod emulator;
mod error;
mod host;
pub mod instance;
pub mod inventory;
pub mod link;
pub mod ssh;
mod steps;

pub use error::StepError;
pub use host::{AnsibleHost, find_ansible_playbook};
pub use steps::{AnsibleOptions, configure};
