//! Records: the settings of a timeline from some time on. Those of `etcd` have the keyspaces and the whole
//! access policy of the cluster. Those of a created keyspace have its users and roles.
//!
//! ```text
//! "kvrecord" │ format u32: 1 │ timeline u64 │ version u64 │ distribkv.v1.ExportedSettings │ SHA-256
//! ```

use std::collections::BTreeMap;

use distribkv_base::codec::Sink as _;
use distribkv_client::wire::v1::{
    ExportSettingsRequest, ExportSettingsResponse, ExportedSettings, exported_settings::Served,
};
use distribkv_cluster::members::Keyspaces;
use distribkv_state::auth::{Head, Policy};
use distribkv_state::engine::backup::BACKUP_SHARDS_MAX;
use prost::Message as _;

use crate::error::Damage;
use crate::name::TimelineId;
use crate::sealed;

const MAGIC: &[u8] = b"kvrecord";
/// It holds 1,000 keyspaces with the most users and roles.
pub(crate) const BYTES_MAX: u64 = 68 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub timeline: TimelineId,
    /// It increases with every change of the cluster's settings.
    pub version: u64,
    pub shards: u32,
    pub keyspaces: Keyspaces,
    /// Its secret has never signed a token.
    pub policy: Policy,
    /// The created keyspaces that serve, by name.
    pub served: BTreeMap<String, TimelineId>,
}

impl Record {
    /// # Errors
    /// The settings are invalid, or have a later format.
    pub fn new(timeline: TimelineId, version: u64, exported: ExportedSettings) -> Result<Self, Damage> {
        const INVALID: Damage =
            Damage::Invalid("its keyspaces or users are invalid, or need a later version");
        let ExportedSettings { shards, keyspaces, policy, served } = exported;
        if shards > BACKUP_SHARDS_MAX || i64::try_from(version).is_err() {
            return Err(INVALID);
        }
        let keyspaces = Keyspaces::decode_list(&keyspaces, shards).ok_or(INVALID)?;
        let policy = Policy::decode(&policy).map_err(|_| INVALID)?;
        let served = BTreeMap::from_iter(served.into_iter().map(|it| (it.name, TimelineId(it.cluster_id))));
        let names = keyspaces.all().iter().filter(|it| it.served_group().is_some()).map(|it| &it.name);
        if !names.eq(served.keys()) {
            return Err(INVALID);
        }
        Ok(Self { timeline, version, shards, keyspaces, policy, served })
    }

    /// The record of one timeline. `None`: it is not served.
    pub(crate) fn part_for(&self, name: &str, timeline: TimelineId) -> Option<Self> {
        if timeline == self.timeline {
            return Some(self.clone());
        }
        if self.served.get(name) != Some(&timeline) {
            return None;
        }
        let keyspace = self.keyspaces.named(name)?;
        let policy = self.policy.protected_accounts(Some(keyspace.id));
        let (shards, keyspaces, served) = Default::default();
        Some(Self { timeline, version: self.version, shards, keyspaces, policy, served })
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let served = self.served.iter().map(|(name, id)| Served { name: name.clone(), cluster_id: id.0 });
        let exported = ExportedSettings {
            shards: self.shards,
            keyspaces: self.keyspaces.encode().into(),
            policy: self.policy.encode().into(),
            served: served.collect(),
        };
        let mut out = sealed::begin(MAGIC);
        out.u64(self.timeline.0);
        out.u64(self.version);
        exported.encode_raw(&mut out);
        sealed::finish(out)
    }

    /// # Errors
    /// The object is damaged, or has a later format.
    pub fn decode(object: &[u8]) -> Result<Self, Damage> {
        Self::decode_content(sealed::content_of(object)?)
    }

    /// Decodes an object without its hash.
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub fn decode_content(content: &[u8]) -> Result<Self, Damage> {
        let mut reader = sealed::fields_of(content, MAGIC)?;
        let timeline = TimelineId(reader.u64()?);
        let version = reader.u64()?;
        let exported = ExportedSettings::decode(reader.into_rest());
        Self::new(timeline, version, exported.map_err(|_| Damage::Invalid("its settings are invalid"))?)
    }
}

/// Like `export_settings` of the client, and also reads the parts of a large policy. An invalid policy is
/// left for [`Record::new`] to refuse.
///
/// # Errors
/// A call has failed.
pub async fn export_whole(
    client: &distribkv_client::keyspace::Keyspaces,
    known: ExportSettingsRequest,
) -> Result<Option<ExportSettingsResponse>, distribkv_client::Error> {
    let mut answer = client.export_settings(known).await?;
    let Some(settings) = answer.as_mut().and_then(|it| it.settings.as_mut()) else { return Ok(answer) };
    let Ok(mut head) = Head::decode(&settings.policy) else { return Ok(answer) };
    while let Some(wanted) = head.wanted() {
        let mut parts = client.export_accounts(wanted.clone()).await?.accounts.into_iter();
        for keyspace in wanted {
            if parts.next().is_none_or(|part| head.add(keyspace, &part).is_err()) {
                return Ok(answer);
            }
        }
    }
    settings.policy = head.finish().encode().into();
    Ok(answer)
}
