//! Tests the checks against brute-force versions of their definitions, a zoo of broken systems, and mutants of real runs.

mod comparison;
mod definitions;
mod messages;
mod mutation;
mod notation;
mod real_crashes;
mod search;
mod transactions;
mod zoo;
