//! What expires by this node's clock is told when it does: no read shows it from then on.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Hlc;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::driver::member::ActiveMember;

/// Where one value after the other expires, several are told at a time.
const TOLD_EVERY: Duration = Duration::from_millis(250);
/// As long as something is to expire the clock is looked at so often: it may be set.
const LOOKED_AT_EVERY: Duration = Duration::from_secs(60);

/// Follows what expires in a member's store, until the node stops or the store is no more.
pub fn begin(member: &Arc<ActiveMember>, draining: CancellationToken) {
    let (ring, rung) = channel(1);
    // The store has the only sender.
    member.store.on_earlier_expiry(Box::new(move || _ = ring.try_send(())));
    let member = Arc::downgrade(member);
    tokio::spawn(draining.run_until_cancelled_owned(async move { run(&member, rung).await }));
}

async fn run(member: &Weak<ActiveMember>, mut rung: Receiver<()>) {
    loop {
        let Some(own) = member.upgrade() else { return };
        let told = move || own.store.log_expired_keys(Hlc::new(own.expiry_time().now_ms, u16::MAX));
        // Who has stopped tells nobody anything.
        let Ok(Ok(next)) = tokio::task::spawn_blocking(told).await else { return };
        sleep(TOLD_EVERY).await;
        let due = async {
            match next {
                Some(at) => {
                    let Some(now_ms) = member.upgrade().map(|own| own.expiry_time().now_ms) else { return };
                    let left = Duration::from_millis(at.millis().saturating_sub(now_ms));
                    sleep(left.min(LOOKED_AT_EVERY)).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => {}
            sooner = rung.recv() => if sooner.is_none() { return },
        }
    }
}
