//! What a node does at the moment that a fault has waited for.

use super::{
    processes::main_processes,
    storage::{Storage, fail_one_write},
};
use rustix::process::{Pid, Signal, kill_process};
use std::sync::Arc;
use stead_init::{
    handle::{Handle, Interruption},
    traps::{Answer, FileCall, Reactor},
};
use stead_spec::faults::Reaction;

/// With `keeps_dead`, a killed service is held.
pub(super) fn reactor(handle: Handle, service: String, reaction: Reaction, keeps_dead: bool) -> Reactor {
    Arc::new(move |call| {
        let log = |effect: &str| {
            let cause = call.map_or("log line".to_owned(), FileCall::to_string);
            handle.log(&format!("fault: {effect} at the {cause} by service {service}"));
        };
        match (&reaction, call) {
            (Reaction::Continue, _) => {
                log("ending the hold");
                Answer::Continue
            }
            (Reaction::Fail(error), _) => {
                log(&format!("returning {error}"));
                Answer::Fail(*error)
            }
            (Reaction::FailWrite, None) => Answer::NotYet,
            (Reaction::FailWrite, Some(call)) => {
                match fail_one_write(&Storage::observe(&handle.spec().root), &call.path, &call.bytes) {
                    Ok(Some(offset)) => {
                        log(&format!("failing the write of offset {offset}"));
                        return Answer::Continue;
                    }
                    Ok(None) => {}
                    Err(e) => handle.warn(format!("cannot fail a write: {}", stead_os::chain(&e))),
                }
                Answer::NotYet
            }
            (Reaction::Kill, _) => {
                log("killing");
                kill(&handle, &service, call, keeps_dead);
                Answer::Hold
            }
            (Reaction::Inject(fault), _) => {
                log(&format!("waiting for [{fault}]"));
                if fault.is_outage() { Answer::Hold } else { Answer::Continue }
            }
        }
    })
}

/// Kills the main process first, so that it cannot react to the end of the one that has made the call.
fn kill(handle: &Handle, service: &str, call: Option<&FileCall>, keeps_dead: bool) {
    if keeps_dead {
        handle.hold_service(service, true);
    }
    handle.interrupt_service(service, Interruption::Kill);
    let started = handle.service(service).and_then(|status| Pid::from_raw(status.pid? as i32));
    let main = started.map(|started| main_processes(handle, started)).unwrap_or_default();
    // kill(2) accepts the ID of any thread of a process.
    for pid in main.into_iter().chain(call.and_then(|call| Pid::from_raw(call.thread as i32))) {
        let _ = kill_process(pid, Signal::KILL);
    }
}
