//! Tests for the YAML files that ship with Stead.

mod examples;
