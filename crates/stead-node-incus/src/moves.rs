//! Runs `stead-instance`'s mover for this node. A node has no shell access to other members.

use stead_incus::Client;
use stead_init::sys::blocking::blocking;
use stead_instance::mover::Mover;
use tokio::{runtime::Handle, sync::Mutex};

/// Held while instances move. A move outlives the request that started it, and a repeated request must wait for it.
static MOVING: Mutex<()> = Mutex::const_new(());

/// Runs `work` on a thread of its own, because the mover's futures cannot change threads.
pub(super) async fn with_mover<T: Send + 'static>(
    client: &Client,
    work: impl AsyncFnOnce(&Mover<'_>) -> T + Send + 'static,
) -> T {
    let (client, runtime) = (client.clone(), Handle::current());
    let exclusive = MOVING.lock().await;
    blocking(move || {
        let _exclusive = exclusive;
        runtime.block_on(Box::pin(work(&Mover::new(&client))))
    })
    .await
}
