//! Validated values that several formats use.

pub(crate) mod architecture;
pub(crate) mod digest;
pub mod http_proxy;
pub(crate) mod http_url;
pub mod names;
pub mod rate_limit;
pub(crate) mod sizes;
pub(crate) mod split_mix;
