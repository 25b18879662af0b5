//! The cryptography of all TLS connections.

use rustls::crypto::CryptoProvider;
use std::sync::Arc;

/// Returns the algorithms of `ring`, which the certificate and Kubernetes libraries use too. It has no post-quantum key
/// exchange.
#[expect(deprecated, reason = "the other provider would add a second, much larger C library")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
