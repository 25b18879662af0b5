//! Tests of the in-memory engine.

mod fake;
