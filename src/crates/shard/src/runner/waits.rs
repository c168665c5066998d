//! A wait of the edge for a change of a key; see [`crate::calls::waits`].

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId};
use distribkv_env::Env;
use distribkv_env::signal::answer;

use crate::calls::waits::NewWait;
use crate::route::wait::Wake;
use crate::runner::Runner;

impl<E: Env> Runner<E> {
    /// Waits until the mod revision of a key may differ from this one. All members must have level 3.
    #[doc(hidden)]
    pub async fn wait_for_key(&self, shard: ShardId, key: Bytes, mod_revision: Revision) -> Wake {
        let (sender, woken) = answer();
        let wait = NewWait { shard, key, mod_revision, sender };
        let number = self.core.borrow_mut().act(|routes, now| routes.add_wait(wait, now));
        let _added = number.map(|number| Added { runner: self, shard, number });
        woken.await.unwrap_or(Wake::Lost)
    }
}

/// Frees the place of a wait when it is dropped.
struct Added<'a, E: Env> {
    runner: &'a Runner<E>,
    shard: ShardId,
    number: u64,
}

impl<E: Env> Drop for Added<'_, E> {
    fn drop(&mut self) {
        if self.runner.core.borrow_mut().routes.remove_wait(self.shard, self.number) {
            self.runner.wake.raise();
            self.runner.outgoing.raise();
        }
    }
}
