//! Carries DHCP leases into a restored cluster. Without them, instances can get each other's addresses.

use super::Snapshot;
use std::{fs, io, path::Path};
use stead_cluster::ClusterError;
use stead_files::state;

/// dnsmasq's lease file, in the directory of a cluster or a snapshot.
pub(super) const FILE: &str = "network/leases";

/// Copies a snapshot's leases, each with the time that it had left when the snapshot was taken.
pub(super) fn restore(source: &Path, snapshot: &Snapshot, to: &Path) -> Result<(), ClusterError> {
    let (from, to) = (source.join(FILE), to.join(FILE));
    let text = match fs::read(&from) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => text.map_err(ClusterError::file("read", &from))?,
    };
    let age = time::OffsetDateTime::now_utc().unix_timestamp().saturating_sub(snapshot.created);
    state::private_dir(to.parent().unwrap_or(&to))?;
    fs::write(&to, extended(&String::from_utf8_lossy(&text), age)).map_err(ClusterError::file("write", &to))
}

/// A lease starts with its expiry in seconds since 1970, or with 0 if it never expires.
fn extended(leases: &str, seconds: i64) -> String {
    let extend = |line: &str| {
        let (expiry, rest) = line.split_once(' ')?;
        let expiry = expiry.parse::<i64>().ok().filter(|expiry| *expiry != 0)?;
        Some(format!("{} {rest}", expiry.saturating_add(seconds)))
    };
    leases.split_inclusive('\n').map(|line| extend(line).unwrap_or_else(|| line.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_expiry_times_change() {
        let rest = "02:00:00:00:00:01 10.0.0.9 web *\n0 02:00:00:00:00:02 10.0.0.8 db *\nduid 00:01\n";
        assert_eq!(super::extended(&format!("100 {rest}"), 50), format!("150 {rest}"));
    }
}
