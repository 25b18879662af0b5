//! Tests of fleet operations against the in-memory fake engine.

mod channel;
mod keep_engine;
mod rebalance;
mod refresh;
mod repair;
mod safety;
mod upgrade;
