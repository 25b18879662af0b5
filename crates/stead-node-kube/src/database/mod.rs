//! Membership, repair and backups of etcd.

mod backup;
pub mod etcd;
pub mod etcd_repair;
