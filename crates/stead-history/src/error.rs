//! The errors of recording.

use super::{MAX_OPERATIONS, MAX_RECORDED_BYTES};

/// Why a workload's line cannot be recorded. In the messages, "it" is the workload or its line.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("it prints UTF-16 instead of UTF-8")]
    Utf16,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("`type` must be `invoke`, `ok`, `fail` or `info`")]
    UnknownType,
    #[error("`{key}` must be {expected}")]
    WrongType { key: &'static str, expected: &'static str },
    #[error("the JSON object of an operation must be alone on its line")]
    Embedded,
    #[error("`ok` has an `error`; end that operation with `fail` or `info`")]
    OkWithError,
    #[error("an object has the same key twice")]
    RepeatedKey,
    #[error("it has the key `{key}` but not `{known}`")]
    MisspeltKey { key: String, known: &'static str },
    #[error("a run has at most {MAX_OPERATIONS} operations and {} MiB", MAX_RECORDED_BYTES >> 20)]
    TooLarge,
    #[error("`invoke` needs `f`, a word such as \"read\"")]
    InvalidF,
    #[error("process {0} has not ended its last operation; give each thread its own number")]
    StillPending(u64),
    #[error("process {0} has invoked nothing")]
    NotInvoked(u64),
    #[error("`f` or `key` differs from that of the process's `invoke`")]
    Mismatch,
    #[error("the value of `{0}` must be in `invoke`, because an operation that times out may store it too")]
    LateValue(String),
}
