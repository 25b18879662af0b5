//! Tests of fleet operations against the in-memory fake engine.

mod channel;
mod rebalance;
mod repair;
mod unharmed;
mod upgrade;
mod warm;
