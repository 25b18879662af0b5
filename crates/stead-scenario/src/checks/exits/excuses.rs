//! Decides whether a crash reports the very error that a fault has injected. Many programs stop that way on purpose.

use super::causes::{CLOCK_TOLERANCE_US, is_during};
use crate::history::{Exit, History, InjectedFault};
use regex::Regex;
use std::sync::LazyLock;
use stead_spec::faults::{CallError, Fault};

const SIGABRT: u8 = 6;
const SIGBUS: u8 = 7;
/// How long after the end of a fault a program may still find that its disk was full.
const LATE_ERROR_US: u64 = 5_000_000;
/// The same for a lost connection, which includes its timeout and the start of the peer.
const LATE_DISCONNECTION_US: u64 = 30_000_000;

fn pattern(text: &str) -> Regex {
    Regex::new(&format!("(?i){text}")).expect("the patterns are valid")
}

static NO_SPACE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"no space left|out of (disk )?space|(not enough|insufficient) (disk )?space|\bENOSPC\b|disk (is )?full|(errno|error|error number|returned)[:= ]+28\b",
    )
});
/// A failed disk of a namespace node has shrunk, so ext4 reports that it has no memory for a directory's block.
static IO_ERROR: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"input/output error|\bI/O error|\bE(IO|ROFS|UCLEAN)\b|read-only file ?system|structure needs cleaning|cannot allocate memory|sync failed|(errno|error|error number|returned)[:= ]+(5|30)\b|\bSIGBUS\b",
    )
});
static DAMAGE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"corrupt|damaged|checksum|\bcrc|\bmagic\b|malformed|truncated|invalid|mismatch|inconsisten|\bpages?\b|(to|cannot) (parse|decode|unmarshal)|unexpected (EOF|end)|EOFException|\bSIGBUS\b",
    )
});
static DISCONNECTION: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"connection ?(refused|reset|closed|lost|aborted|terminated)|(lost|closed) (the )?connection|socket (closed|hang ?up)|broken ?pipe|timed ?out|Timeout(Error|Exception)\b|(i/o|read|write|connect|connection|request|socket) timeout|timeout (expired|exceeded|waiting|while|after)|deadline exceeded|is unreachable|no route to host|\bE(CONN\w+|PIPE|TIMEDOUT|HOSTUNREACH|NETUNREACH)\b",
    )
});
/// No fault injects these, whatever else the message has.
static BUG: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"runtime error: |\bSIGSEGV\b|signal:? 11\b|Segmentation fault|NullPointer|OutOfBounds|index out of bounds|Assertion .* failed|\b(Assertion|Attribute|Index|Key|Name|Reference|Type)Error\b|interface conversion|deadlock|double free|\b(malloc|free|realloc)\(\): |corrupted (size vs|double-linked)|stack smashing|Cannot read propert|Option::unwrap",
    )
});
static INTERRUPTION: LazyLock<Regex> = LazyLock::new(|| pattern(r"interrupted system call|\bEINTR\b"));

/// Returns the injected error that a crash reports.
pub(super) fn injected_error(history: &History, exit: &Exit) -> Option<&'static str> {
    let message = message(exit)?;
    let reports = |error: &Regex| error.is_match(&message);
    let is_damaged =
        history.damaged_us(&exit.node).is_some_and(|time| time <= exit.time_us + CLOCK_TOLERANCE_US);
    if is_damaged && reports(&DAMAGE) {
        return Some("the damage");
    }
    history.faults.iter().find_map(|fault| {
        let is_full = has_error(fault, exit, CallError::Enospc) && is_during(fault, exit, LATE_ERROR_US);
        if is_full && reports(&NO_SPACE) {
            Some("the full disk")
        } else if has_error(fault, exit, CallError::Eio)
            && lasts_until(history, fault, exit)
            && reports(&IO_ERROR)
        {
            Some("the I/O error")
        } else if may_disconnect(fault)
            && is_during(fault, exit, LATE_DISCONNECTION_US)
            && reports(&DISCONNECTION)
        {
            Some("a lost connection")
        } else {
            None
        }
    })
}

/// Returns whether a crash reports EINTR, which the watching of its calls may have caused.
pub(super) fn may_be_due_to_watch(history: &History, exit: &Exit) -> bool {
    history.watches_calls && message(exit).is_some_and(|message| INTERRUPTION.is_match(&message))
}

/// Returns the reason that a program gives for its crash, unless the crash cannot be deliberate.
fn message(exit: &Exit) -> Option<String> {
    let message = match exit.signal() {
        // A failing disk or a truncated file turns an access to a mapped file into a bus error.
        Some(SIGBUS) => "SIGBUS".to_owned(),
        None | Some(SIGABRT) => exit.panic.clone()?,
        Some(_) => return None,
    };
    // Node.js reports a lost connection with this type.
    (!BUG.is_match(&message.replace("TypeError: fetch failed", ""))).then_some(message)
}

/// A peer can stop because of almost any fault. A fault without parts is a command, which may do anything.
fn may_disconnect(fault: &InjectedFault) -> bool {
    !matches!(fault.parts.first(), Some(Fault::Damage { .. }))
}

/// Returns whether a fault gives this error to the node of an exit.
fn has_error(fault: &InjectedFault, exit: &Exit, error: CallError) -> bool {
    let mut on_node =
        fault.parts.iter().filter(|part| part.node().is_some_and(|node| node.as_str() == exit.node));
    on_node.any(|part| part.storage_error() == Some(error))
}

/// A filesystem returns errors until its node boots again.
fn lasts_until(history: &History, fault: &InjectedFault, exit: &Exit) -> bool {
    let is_between =
        |outage: &InjectedFault| fault.start_us < outage.start_us && outage.end_us < exit.time_us;
    fault.start_us <= exit.time_us + CLOCK_TOLERANCE_US && !history.outages_of(&exit.node).any(is_between)
}
