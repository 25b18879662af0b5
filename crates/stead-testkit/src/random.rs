//! Random numbers from a printed seed, so that a failure can be reproduced.

use std::time::SystemTime;

/// The xorshift64* generator.
#[derive(Debug)]
pub struct Random(u64);

impl Random {
    /// Takes the seed from `STEAD_TEST_SEED` or from the clock, and prints it.
    #[expect(clippy::new_without_default, reason = "each call has another seed")]
    pub fn new() -> Self {
        let seed = std::env::var("STEAD_TEST_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(|| {
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(1, |d| d.as_nanos() as u64 | 1)
        });
        println!("seed: STEAD_TEST_SEED={seed}");
        Self(seed)
    }
    /// Creates a fixed sequence, for tests that must run the same cases every time. `seed` must not be 0.
    pub fn seeded(seed: u64) -> Self {
        Self(seed)
    }
    /// Returns a number in `0..n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) % n
    }
}
