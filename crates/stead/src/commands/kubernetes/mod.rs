//! `stead kubernetes`: commands that only apply to Kubernetes clusters.

mod backup;
mod kubeconfig;
mod restore;
mod token;

use crate::cli::command_group;

command_group! {
    /// Get a Kubernetes cluster's kubeconfig or join token, back it up, or restore it.
    Kubernetes {
        Kubeconfig(kubeconfig::Kubeconfig),
        Token(token::Token),
        Backup(backup::Backup),
        Restore(restore::Restore),
    }
}
