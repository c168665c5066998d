//! A mirror with its source, and the checks that the commands share.

use distribkv_archive::mirroring::Conflict;
use distribkv_archive::source::keys::Snapshot;
use distribkv_base::ids::Revision;
use distribkv_client::wire::v1::mirror_request::Users;
use distribkv_client::wire::v1::{ListKeyspacesRequest, ScanRequest};
use distribkv_state::auth::{Policy, ROOT};
use distribkv_state::mvcc::{MirrorStatus, Stage};

use super::fault::MirrorFault;
use super::remote::Remote;
use super::source::{Protection, Source};
use crate::shared::print::log;

pub struct Pair<'a> {
    pub target: &'a Remote,
    pub source: Source,
    /// The arguments that name the source.
    pub address: String,
    /// Whether any user with the role `root` may be copied. In a created keyspace, it is no operator.
    pub allows_operators: bool,
}

/// Fails if the source is behind a revision that the mirror had earlier.
pub fn check_order(source: Revision, mirror: Revision) -> Result<(), MirrorFault> {
    if source < mirror {
        return Err(MirrorFault::OtherHistory(format!(
            "it is at revision {source}, and the mirror at {mirror}"
        )));
    }
    Ok(())
}

impl Pair<'_> {
    /// Some versions of etcd omit deletes from a watch that a compaction has just reached.
    pub async fn check_count(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        let MirrorStatus { keys, revision, .. } = *status;
        let count = if self.source.remote.is_some() { keys } else { self.source.count(revision).await? };
        if count != keys {
            let text = format!("it has {count} keys at revision {revision}, and the mirror {keys}");
            return Err(MirrorFault::OtherHistory(text));
        }
        Ok(())
    }

    /// Fails unless the target is a mirror of this source.
    pub fn check_source(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        if status.mirror.stage == Stage::Serving {
            Err(MirrorFault::NoMirror)
        } else if status.mirror.source == self.source.id {
            Ok(())
        } else {
            Err(MirrorFault::WrongSource { found: self.source.id, wanted: status.mirror.source })
        }
    }

    /// The status of a mirror that takes the revisions of this source.
    pub async fn following(&self) -> Result<MirrorStatus, MirrorFault> {
        let status = self.target.summary().await?;
        self.check_source(&status)?;
        if status.mirror.stage.follows() {
            Ok(status)
        } else {
            Err(MirrorFault::WrongStage(status.mirror.stage))
        }
    }

    pub async fn is_target_protected(&self) -> Result<bool, MirrorFault> {
        let known = self.target.clerk.keyspace().has_access_control().await.map_err(MirrorFault::Target)?;
        Ok(known.unwrap_or(false))
    }

    /// Fails if a user of the source would become an operator of a target that has more than the mirror.
    pub async fn check_operators(&self, accounts: &Policy) -> Result<(), MirrorFault> {
        if self.allows_operators {
            return Ok(());
        }
        let own = self.target.users().await?;
        let new = accounts.users.keys().find(|name| accounts.is_operator(name) && !own.is_operator(name));
        match new {
            Some(name) if own.is_enabled() && self.is_target_shared(&own).await? => {
                Err(MirrorFault::NewOperator(name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Whether the target has its own operators besides `root`, created keyspaces, or native keys.
    async fn is_target_shared(&self, own: &Policy) -> Result<bool, MirrorFault> {
        let (clerk, copied) = (&self.target.clerk, self.target.summary().await?.mirror.operators);
        if own.users.keys().any(|name| name != ROOT && own.is_operator(name) && !copied.contains(name)) {
            return Ok(true);
        }
        let request = ListKeyspacesRequest { linearizable: true, ..Default::default() };
        if !clerk.keyspaces().list(request).await.map_err(MirrorFault::Target)?.keyspaces.is_empty() {
            return Ok(true);
        }
        let mut scan = clerk.scan(ScanRequest { limit: 1, keys_only: true, ..Default::default() });
        Ok(scan.next().await.map_err(MirrorFault::Target)?.is_some())
    }

    /// Copies the users and roles. `before` was read before the snapshot.
    pub async fn copy_users(
        &self,
        epoch: u64,
        before: Option<Protection>,
        snapshot: Option<&Snapshot>,
    ) -> Result<(), MirrorFault> {
        self.set_users(epoch, before, &self.source.users(snapshot).await?).await
    }

    /// `before` was read before the accounts.
    pub async fn set_users(
        &self,
        epoch: u64,
        before: Option<Protection>,
        accounts: &Policy,
    ) -> Result<(), MirrorFault> {
        self.check_operators(accounts).await?;
        let revision = before.map_or(0, |before| before.revision);
        let users = Users { epoch, revision, accounts: accounts.encode().into() };
        match self.target.set_users(users).await {
            Err(MirrorFault::Target(error)) if error.is_name_of_operator() => {
                let own = self.target.users().await?;
                let is_shared = |name: &&String| own.is_operator(name) && !accounts.is_operator(name);
                return Err(MirrorFault::NameOfOperator(accounts.users.keys().find(is_shared).cloned()));
            }
            outcome => outcome?.map_err(Conflict::Refused)?,
        }
        if !accounts.users.is_empty() {
            let has_root = accounts.users.contains_key(ROOT) && self.is_target_protected().await?;
            let root = if has_root {
                "; root and the target's other operators keep their own passwords"
            } else {
                ""
            };
            log(format_args!(
                "copied {} users and {} roles{root}",
                accounts.users.len(),
                accounts.roles.len()
            ));
        }
        Ok(())
    }
}
