//! Makes the steps of faults that start at the same time wait for each other.

use crate::state::faults::now_us;
use std::time::Duration;
use tokio::{sync::watch, time::sleep};

/// A step's share in a gate, which opens once its time has come and all clones have been passed or dropped.
#[derive(Debug, Clone)]
pub struct Gate {
    opens_us: u64,
    all: watch::Sender<()>,
    preparing: watch::Receiver<()>,
}

impl Gate {
    pub(crate) fn new(opens_us: u64) -> Self {
        let (all, preparing) = watch::channel(());
        Self { opens_us, all, preparing }
    }

    pub(crate) async fn pass(self) {
        drop(self.preparing);
        self.all.closed().await;
        while let Some(left_us @ 1..) = self.opens_us.checked_sub(now_us()) {
            sleep(Duration::from_micros(left_us)).await;
        }
    }
}
