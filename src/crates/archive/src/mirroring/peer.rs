//! The calls to a keyspace of distribKV that is a mirror, or the source of one.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use distribkv_state::mvcc::{KeyValue, LeaseId, MirrorCommand, MirrorStatus, Refusal, Step};

/// Why a procedure stops although both sides answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// With [`Refusal::Mirror`], another command has changed the stage or the epoch.
    Refused(Refusal),
    /// After a load, this key differs from the snapshot.
    Differs(Bytes),
    /// Before a load, this key shows that the snapshot has another history.
    Diverged(Bytes),
    /// The mirror has a revision after the one at which the source was fenced.
    NotFenced(Revision),
    /// The source's users have changed since their last copy.
    UsersChanged,
}

/// A keyspace. Its reads are linearizable.
#[allow(async_fn_in_trait, reason = "its callers have one thread")]
pub trait Peer {
    type Error: From<Conflict>;

    /// The status with some leases. `None`: with all.
    async fn status(&self, leases: Option<Vec<LeaseId>>) -> Result<MirrorStatus, Self::Error>;

    /// The next keys from `start` on, and none after the last.
    async fn keys(&self, start: Bytes) -> Result<Vec<KeyValue>, Self::Error>;

    /// Sends a command, possibly several times.
    async fn send(&self, command: MirrorCommand) -> Result<Result<(), Refusal>, Self::Error>;

    /// A random number.
    fn token(&self) -> u64;

    /// Waits a moment before the status is read again.
    async fn pause(&self);
}

/// Sends commands in one epoch.
pub struct Session<'a, P> {
    pub peer: &'a P,
    /// The cluster id of the source.
    pub source: u64,
    pub epoch: u64,
}

impl<P: Peer> Session<'_, P> {
    pub async fn try_send(&self, step: Step) -> Result<Result<(), Refusal>, P::Error> {
        let Self { peer, source, epoch } = *self;
        peer.send(MirrorCommand { source, epoch, token: peer.token(), step }).await
    }

    pub async fn send(&self, step: Step) -> Result<(), P::Error> {
        Ok(self.try_send(step).await?.map_err(Conflict::Refused)?)
    }

    /// Sends a step that raises the epoch, and continues in the new one.
    pub async fn raise(&mut self, step: Step) -> Result<(), P::Error> {
        self.send(step).await?;
        self.epoch += 1;
        Ok(())
    }

    /// Gives the mirror these leases, and removes the others that have no keys. Both lists are sorted.
    pub async fn set_leases(
        &self,
        had: &[(LeaseId, u64)],
        wanted: &[(LeaseId, u64)],
    ) -> Result<(), P::Error> {
        let is_wanted = |lease| wanted.binary_search_by_key(&lease, |(id, _)| *id).is_ok();
        let removed = had.iter().filter(|(lease, _)| !is_wanted(*lease)).map(|(lease, _)| (*lease, 0));
        let changed = wanted.iter().filter(|lease| had.binary_search(lease).is_err()).copied();
        for batch in removed.chain(changed).collect::<Vec<_>>().chunks(MirrorCommand::ITEMS_MAX) {
            self.send(Step::Leases(batch.into())).await?;
        }
        Ok(())
    }
}
