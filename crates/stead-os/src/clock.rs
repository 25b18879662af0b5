//! The state of the kernel's clock discipline (adjtimex(2)).

/// The kernel's limit for the maximum error, in microseconds (`NTP_PHASE_LIMIT`). The error starts at this value, and
/// grows back to it within nine hours after the last update.
const UNKNOWN_ERROR_US: i64 = 16_000_000;

/// Returns whether an NTP service has recently set the clock. This ignores `STA_UNSYNC`, which chrony leaves set unless
/// it is configured with `rtcsync`.
#[allow(unsafe_code)]
pub fn is_synchronised() -> bool {
    // SAFETY: `timex` consists of integers, so all zeros is a valid value. With `modes` 0, the call only fills it in.
    unsafe {
        let mut state: libc::timex = std::mem::zeroed();
        libc::adjtimex(&raw mut state) >= 0 && state.maxerror < UNKNOWN_ERROR_US
    }
}
