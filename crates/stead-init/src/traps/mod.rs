//! Notices the moments that faults wait for: a service's system calls on files, and its log lines. What happens then is
//! up to the fault.

mod calls;
mod listener;

pub use calls::FileCall;

use regex_lite::Regex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_spec::{
    agent::Fired,
    faults::{CallError, CrashPoint, Moment, Previous, Sign},
};

/// The most crash points that are counted between two surveys.
const MAX_CRASH_POINTS: usize = 1000;

/// What becomes of a call after a trap has reacted to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Continue,
    Fail(CallError),
    /// The call is held until the trap is removed.
    Hold,
    /// The reaction was not possible. The call runs, and the trap waits for the next one.
    NotYet,
}

/// Reacts to a moment. It gets no call for a log line. The service's other calls wait meanwhile.
pub type Reactor = Arc<dyn Fn(Option<&FileCall>) -> Answer + Send + Sync>;

/// The traps of a node. Clones share them.
#[derive(Clone, Default)]
pub struct Traps(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    traps: BTreeMap<u64, Trap>,
    /// The services whose calls are intercepted.
    watched: BTreeSet<String>,
    /// How often each crash point has been passed.
    passed: BTreeMap<CrashPoint, u64>,
}

struct Trap {
    service: String,
    moment: Moment,
    /// The compiled pattern of [`Sign::Log`].
    line: Option<Regex>,
    reactor: Reactor,
    count: u32,
    is_awaited: bool,
    catch: Option<Catch>,
}

struct Catch {
    time: Instant,
    cause: String,
    /// `None` until the trap has reacted.
    answer: Option<Answer>,
}

impl Trap {
    /// Counts one occurrence of the trap's sign, and returns whether it is the awaited one.
    fn count(&mut self, cause: impl FnOnce() -> String) -> bool {
        self.count = self.count.saturating_add(1);
        let is_due = self.is_awaited && self.catch.is_none() && self.count >= self.moment.nth;
        if is_due {
            self.catch = Some(Catch { time: Instant::now(), cause: cause(), answer: None });
        }
        is_due
    }

    fn is_sign(&self, caught: &FileCall, previous: Previous) -> bool {
        let Sign::Call { call, file, after } = &self.moment.sign else { return false };
        *call == caught.call
            && after.is_none_or(|after| after == previous)
            && file.as_ref().is_none_or(|file| file.matches(&caught.path))
    }
}

impl Traps {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the service's calls are intercepted.
    pub fn watches(&self, service: &str) -> bool {
        self.state().watched.contains(service)
    }

    /// Sets a trap, unless one has this ID.
    pub fn arm(
        &self,
        id: u64,
        service: &str,
        moment: Moment,
        reactor: Reactor,
    ) -> Result<(), regex_lite::Error> {
        let line = match &moment.sign {
            Sign::Log(pattern) => Some(Regex::new(pattern)?),
            Sign::Call { .. } => None,
        };
        let trap = Trap {
            service: service.to_owned(),
            moment,
            line,
            reactor,
            count: 0,
            is_awaited: true,
            catch: None,
        };
        self.state().traps.entry(id).or_insert(trap);
        Ok(())
    }

    /// Removes a trap, which releases a call that it holds.
    pub fn disarm(&self, id: u64) {
        self.state().traps.remove(&id);
    }

    /// With `is_last`, the trap catches nothing afterwards.
    pub fn inspect(&self, id: u64, is_last: bool) -> Option<Fired> {
        let mut state = self.state();
        let trap = state.traps.get_mut(&id)?;
        trap.is_awaited &= !is_last;
        let Catch { time, cause, answer } = trap.catch.as_ref()?;
        Some(Fired {
            ago_us: time.elapsed().as_micros() as u64,
            is_holding: answer.is_none(),
            cause: cause.clone(),
        })
    }

    /// Returns the crash points that were passed since the last time, and how often.
    pub fn take_crash_points(&self) -> BTreeMap<CrashPoint, u64> {
        std::mem::take(&mut self.state().passed)
    }

    pub fn observe_line(&self, service: &str, line: &[u8]) {
        let mut due = Vec::new();
        for (id, trap) in self.state().traps.iter_mut().filter(|(_, trap)| trap.service == service) {
            let is_sign =
                trap.line.as_ref().is_some_and(|pattern| pattern.is_match(&String::from_utf8_lossy(line)));
            if is_sign && trap.count(|| "log line".to_owned()) {
                due.push(*id);
            }
        }
        for id in due {
            self.answer(id, None);
        }
    }

    /// Returns the traps that catch a call.
    fn observe_call(&self, service: &str, call: &FileCall, previous: Previous) -> Vec<u64> {
        let mut due = Vec::new();
        for (id, trap) in self.state().traps.iter_mut().filter(|(_, trap)| trap.service == service) {
            if trap.is_sign(call, previous) && trap.count(|| call.to_string()) {
                due.push(*id);
            }
        }
        due
    }

    fn pass(&self, point: &CrashPoint) {
        let passed = &mut self.state().passed;
        if let Some(count) = passed.get_mut(point) {
            *count += 1;
        } else if passed.len() < MAX_CRASH_POINTS {
            passed.insert(point.clone(), 1);
        }
    }

    /// Returns a trap's current answer to the call that it has caught. It reacts once its hold has ended.
    fn answer(&self, id: u64, call: Option<&FileCall>) -> Answer {
        let reactor = {
            let state = self.state();
            let Some(Trap { catch: Some(catch), moment, reactor, .. }) = state.traps.get(&id) else {
                return Answer::Continue;
            };
            if let Some(answer) = catch.answer {
                return answer;
            }
            if catch.time.elapsed() < Duration::from_micros(moment.hold_us) {
                return Answer::Hold;
            }
            Arc::clone(reactor)
        };
        let answer = reactor(call);
        if let Some(trap) = self.state().traps.get_mut(&id) {
            let catch = trap.catch.take().filter(|_| answer != Answer::NotYet);
            trap.catch = catch.map(|catch| Catch { answer: Some(answer), ..catch });
        }
        answer
    }
}

impl fmt::Debug for Traps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Traps").finish_non_exhaustive()
    }
}
