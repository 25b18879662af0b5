//! Integration tests. Select a module with `cargo test -p stead-os --test it host::`.

mod host;
