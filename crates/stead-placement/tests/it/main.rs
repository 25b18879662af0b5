//! Integration tests for placement: scenarios, property tests on random clusters, and batches of new instances.

mod common;
mod exact;
mod loss;
mod milp;
mod place;
mod properties;
mod scenarios;
