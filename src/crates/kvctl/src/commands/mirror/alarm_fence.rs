//! The fence of an etcd. This is the only code that changes one.
//!
//! An etcd gets a CORRUPT alarm with the mirror's cluster id in place of a member's. It then refuses puts,
//! deletes, grants, revokes and compactions, also after a restart. NOSPACE lets deletes and expiries pass.
//!
//! An alarm has no epoch and cannot be cancelled. A member that has taken it may deliver it much later.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_archive::mirroring::{End, Fence, Peer as _};
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb::alarm_request::AlarmAction;
use distribkv_client::wire::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use distribkv_state::mvcc::LeaseId;
use tokio::time::{Instant, sleep};

use super::fault::MirrorFault;
use super::members::behind_forward;
use super::pair::Pair;
use super::ports::{Port, probe};
use super::recorded::{Members, dialed};
use super::source::{PROBE_TIMEOUT, members_at};

/// The TTL of each lease costs etcd a call. With more leases, most calls are made before writes stop.
const FENCED_TTLS_MAX: usize = 1000;
/// The oldest version of etcd whose alarm is known to refuse all writes.
const VERSION_MIN: [u64; 2] = [3, 4];
const VERSION_WITH_CHECKS: [u64; 2] = [3, 6];
/// The time for which an unfence waits for members that may still hold the alarm.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(5);
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct AlarmFence<'a> {
    pair: &'a Pair<'a>,
    prefetched_ttls: BTreeMap<LeaseId, u64>,
    /// The ports that show whether a member has stopped.
    pub members: Members,
}

impl<'a> AlarmFence<'a> {
    pub fn new(pair: &'a Pair<'a>) -> Self {
        Self { pair, prefetched_ttls: BTreeMap::new(), members: Members::default() }
    }

    /// Fails if the source has a version or an alarm that could lift the fence.
    pub async fn check(&self) -> Result<(), MirrorFault> {
        let clerk = &self.pair.source.clerk;
        // A repeated call for the alarm may go to any of these addresses.
        for (_, status) in members_at(clerk, clerk.endpoints(), None).await? {
            self.pair.source.check_id(status.header.unwrap_or_default().cluster_id)?;
            if version_of(&status.version) < VERSION_MIN {
                return Err(MirrorFault::NoFence(format!("it has the version {:?}", status.version)));
            }
        }
        let identity = clerk.keyspaces().export_settings(Default::default()).await;
        if identity.map_err(MirrorFault::Source)?.is_some() {
            return Err(MirrorFault::OldVersion("source"));
        }
        self.check_alarms().await
    }

    /// Reads the TTLs of the leases whose ids etcd has generated. An id that a client has chosen may be
    /// granted again with another TTL, so it is read after the fence.
    pub async fn prefetch_ttls(&mut self) -> Result<(), MirrorFault> {
        let source = &self.pair.source;
        let mut ids = source.lease_ids().await?;
        if ids.len() > FENCED_TTLS_MAX {
            let members = members_at(&source.clerk, source.clerk.endpoints(), None).await?;
            let members: Vec<_> =
                members.iter().map(|it| it.1.header.unwrap_or_default().member_id).collect();
            ids.retain(|id| members.iter().any(|member| is_generated_by(*id, *member)));
            self.prefetched_ttls = source.ttls(ids).await?.into_iter().collect();
        }
        Ok(())
    }

    /// Whether it lets any client change users while it has the alarm.
    pub async fn exposes_users(&self) -> Result<bool, MirrorFault> {
        let status = self.pair.source.keyspace.status().await.map_err(MirrorFault::Source)?;
        Ok(version_of(&status.version) < VERSION_WITH_CHECKS)
    }

    /// Clearing another alarm lifts the fence in some versions, although that stays listed.
    async fn check_alarms(&self) -> Result<(), MirrorFault> {
        let mut others = self.alarm(AlarmAction::Get).await?;
        others.retain(|alarm| !self.is_own(alarm));
        let Some(first) = others.first() else { return Ok(()) };
        // etcd raises its own alarms with the id of a member, or with 0.
        let members = self.pair.source.calls.members().await.map_err(MirrorFault::Source)?.members;
        let is_of_etcd = |id| id == 0 || members.iter().any(|member| member.id == id);
        if let Some(fence) =
            others.iter().find(|it| it.alarm() == AlarmType::Corrupt && !is_of_etcd(it.member_id))
        {
            return Err(MirrorFault::OtherFence(fence.member_id));
        }
        Err(MirrorFault::Alarm(format!("{} of member {:x}", first.alarm().as_str_name(), first.member_id)))
    }

    /// Whether the source has the alarm of this mirror.
    pub async fn has_alarm(&self) -> Result<bool, MirrorFault> {
        // A member's status may be old, but unlike the list of alarms it costs no entry in the log.
        let status = self.pair.source.keyspace.status().await.map_err(MirrorFault::Source)?;
        if !status.errors.iter().any(|text| text.contains("CORRUPT")) {
            return Ok(false);
        }
        Ok(self.alarm(AlarmAction::Get).await?.iter().any(|alarm| self.is_own(alarm)))
    }

    fn is_own(&self, alarm: &AlarmMember) -> bool {
        (alarm.member_id, alarm.alarm()) == (self.pair.target.id, AlarmType::Corrupt)
    }

    /// Waits until each address has delivered its earlier proposals, or has no member that could hold one.
    async fn flush_members(&self) -> Result<(), MirrorFault> {
        let clerk = &self.pair.source.clerk;
        let (calls, until) =
            (clerk.with_timeout(PROBE_TIMEOUT).mirror_calls(), Instant::now() + FLUSH_TIME_MAX);
        for address in clerk.endpoints() {
            let dialed = dialed(&self.pair.address, address);
            while let Err(error) = calls.alarms_at(address).await {
                if error.is_from_learner() {
                    break;
                }
                let probed = probe(dialed.clone()).await;
                if probed.port == Port::Closed {
                    let member = behind_forward(&self.pair.source, &probed, &self.members).await?;
                    let Some(member) = member else { break };
                    return Err(MirrorFault::MayHoldAlarm(format!(
                        "{address}, perhaps a forward to {member},"
                    )));
                } else if Instant::now() > until {
                    return Err(MirrorFault::MayHoldAlarm(address.clone()));
                }
                sleep(FLUSH_RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    async fn alarm(&self, action: AlarmAction) -> Result<Vec<AlarmMember>, MirrorFault> {
        let source = &self.pair.source;
        let mut request = AlarmRequest { action: action.into(), ..Default::default() };
        if action != AlarmAction::Get {
            // No other cluster may get the alarm.
            source.revision().await?;
            (request.member_id, request.alarm) = (self.pair.target.id, AlarmType::Corrupt.into());
        }
        Ok(source.keyspace.alarm(request).await.map_err(MirrorFault::Source)?.alarms)
    }

    /// Whether the source refuses writes for this mirror. The list of alarms is no evidence of that.
    pub async fn is_closed(&self) -> Result<bool, MirrorFault> {
        let tokens = [self.pair.target.token(), self.pair.target.token()];
        let absent = format!("\0distribkv-fence-{:016x}{:016x}", tokens[0], tokens[1]);
        self.pair.source.calls.refuses_delete(absent.into()).await.map_err(MirrorFault::Source)
    }
}

/// etcd starts an id with the last 16 bits of the member's id, and clears the sign.
fn is_generated_by(lease: LeaseId, member_id: u64) -> bool {
    lease.0.cast_unsigned() >> 48 == member_id & 0x7fff
}

fn version_of(text: &str) -> [u64; 2] {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
    [(); 2].map(|()| numbers.next().unwrap_or(0))
}

impl Fence for AlarmFence<'_> {
    type Error = MirrorFault;

    async fn close(&self, _epoch: u64) -> Result<(), MirrorFault> {
        self.alarm(AlarmAction::Activate).await?;
        self.check_alarms().await?;
        if self.is_closed().await? {
            return Ok(());
        }
        Err(MirrorFault::NoFence("it takes writes in spite of a CORRUPT alarm".into()))
    }

    async fn end(&self) -> Result<End, MirrorFault> {
        let source = &self.pair.source;
        loop {
            // A member that has answered a linearizable read has applied the alarm, so its leases are final.
            let header = source.header().await?;
            let (ids, member) = source.listed_leases().await?;
            let unknown = ids.iter().copied().filter(|id| !self.prefetched_ttls.contains_key(id)).collect();
            let mut leases = source.ttls(unknown).await?;
            leases.extend(ids.iter().filter_map(|id| Some((*id, *self.prefetched_ttls.get(id)?))));
            leases.sort_unstable();
            if member == header.member_id && leases.len() == ids.len() {
                return Ok(End { revision: Revision(header.revision.cast_unsigned()), leases });
            }
            self.pair.target.pause().await;
        }
    }

    async fn users_revision(&self) -> Result<Option<u64>, MirrorFault> {
        Ok(self.pair.source.protection().await?.map(|protection| protection.revision))
    }

    async fn epoch(&self) -> Result<u64, MirrorFault> {
        Ok(0)
    }

    async fn open(&self, _epoch: u64) -> Result<bool, MirrorFault> {
        self.alarm(AlarmAction::Deactivate).await?;
        let flushed = self.flush_members().await;
        // An alarm whose call had no answer may have arrived only now.
        if self.is_closed().await? {
            return self.check_alarms().await.map(|()| false);
        }
        flushed.map(|()| true)
    }
}
