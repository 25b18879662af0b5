//! Creates the drive from which cloud-init's NoCloud data source reads user data.

use super::fat;
use crate::error::Result;
use stead_os::gpt::SectorSize;

/// The size limit for user data, in bytes.
pub const MAX_USER_DATA: u64 = 1 << 20;

/// Returns a FAT filesystem with the label `CIDATA`.
///
/// The instance ID depends only on `hostname`, so cloud-init's first-boot steps do not run again after a restart.
pub fn seed(hostname: &str, user_data: &[u8]) -> Result<Vec<u8>> {
    let meta_data =
        serde_json::json!({ "instance-id": format!("stead-{hostname}"), "local-hostname": hostname });
    let params = fat::Params {
        size: 2 << 20,
        sector_size: SectorSize::Bytes512,
        cluster: 2048,
        label: *b"CIDATA     ",
        id: 1,
    };
    fat::filesystem(params, &[("meta-data", meta_data.to_string().as_bytes()), ("user-data", user_data)])
}
