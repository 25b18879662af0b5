//! Keeps the statically linked C library from loading the host's name service modules.
//!
//! A module that /etc/nsswitch.conf lists, such as `mdns4_minimal` or `sss`, brings the host's C library into the
//! process, which then crashes unless both libraries are the same build.

/// Restricts this process to the services that are part of glibc itself. Call it first in `main`.
///
/// This also covers lookups by dependencies. [`crate::resolve`] still finds the names that only a module knows.
pub fn forbid_modules() {
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code)]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            /// Declared in glibc's nss.h.
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        let files = [c"passwd", c"group", c"initgroups", c"shadow", c"services", c"protocols", c"networks"];
        let databases = files.map(|database| (database, c"files"));
        for (database, services) in databases.into_iter().chain([(c"hosts", c"files dns")]) {
            // SAFETY: both arguments are static C strings, and no other thread exists yet.
            unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
}
