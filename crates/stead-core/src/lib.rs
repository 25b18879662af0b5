//! What every part of Stead shares: errors with exit codes, versioned formats, the readers of YAML and JSON, validated
//! values, and the table of engines.
//!
//! This crate performs no I/O: nothing here opens a file or socket, or reads the clock.

pub mod engine;
pub mod engine_names;
mod error;
mod failure;
pub mod format;
mod home;
pub mod instance;
pub mod parameters;
pub mod redaction;
pub mod sysctl;
pub mod text;
pub mod unused;
mod values;

pub use engine::{EngineFacts, EngineKind};
pub use error::{KeyError, ParseError};
pub use failure::{Failure, FailureKind};
pub use home::Home;
pub use names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName};
pub use text::SpecError;
pub use unused::UnusedKey;
pub use values::{
    architecture::Architecture,
    digest::Digest,
    http_proxy,
    http_url::HttpUrl,
    names, rate_limit,
    sizes::{Bytes, Memory, SizeError, text_or_number},
    split_mix::split_mix_64,
};
