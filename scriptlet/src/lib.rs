//! This package has no library code. It exists for `tests/scriptlet.rs`.
