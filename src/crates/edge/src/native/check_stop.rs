//! `Maintenance/CheckStop`.

use std::collections::BTreeSet;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::wire::v1;
use distribkv_cluster::members::placement::Shortfall;
use distribkv_cluster::members::{Catalog, ChangeError};
use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;

use super::UnaryCall;
use super::members::status_of;
use crate::grpc::status::quoted;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::Store;
use crate::members::{MemberError, StopCheck};

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn check_stop(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::CheckStopRequest { node_ids, zone }, _reserved) = message.decode()?;
        let (env, store, election) =
            (self.scope.env(), self.scope.store(), self.scope.options().etcd.election_timeout);
        let unavailable = |text: String| Err(Status::new(Code::Unavailable, v1::Reason::NoLeader, text));
        if !store.leader(store.identity().system_group()).is_serving {
            return unavailable(
                "the system group has no leader, so no member may stop; run `kvctl status`".into(),
            );
        }
        self.require_operator().await?;
        let catalog = self.catalogs().current().await.map_err(status_of)?;
        if node_ids.iter().any(|id| catalog.member(NodeId(*id)).is_none()) {
            return Err(status_of(MemberError::Refused(ChangeError::NotFound)));
        }
        let members_of = |catalog: &Catalog| {
            let in_zone = if zone.is_empty() { BTreeSet::new() } else { self.members_in(&zone, catalog)? };
            Ok::<BTreeSet<_>, Status>(node_ids.iter().copied().map(NodeId).chain(in_zone).collect())
        };
        let mut members = members_of(&catalog)?;
        if members.is_empty() {
            return Err(Status::invalid("the request names neither a member nor a zone"));
        }
        if self.deadline.since(env.now()) < 2 * election {
            let text =
                format!("the check needs {:?}; kvctl's --timeout must be over twice that", 2 * election);
            return unavailable(text);
        }
        let check = StopCheck { env, store, election, deadline: self.deadline };
        let (risks, catalog) = loop {
            let (risks, catalog) = check.run(&members).await.map_err(status_of)?;
            // The zone of a member that was down may have become known.
            let known = members_of(&catalog)?;
            if known.is_subset(&members) {
                break (risks, catalog);
            }
            members.extend(known);
        };
        let are_voters_fixed = catalog.placement().is_none() && !catalog.is_changing();
        let describe = |(group, shortfall): (ShardId, Option<Shortfall>)| v1::GroupAtRisk {
            group: group.0,
            name: name_of(group, &catalog),
            is_lasting: are_voters_fixed && shortfall.as_ref().is_some_and(Shortfall::is_by_count),
            reason: shortfall.map_or_else(|| "no leader answers".into(), |it| reason_of(&it)),
        };
        self.encode(&v1::CheckStopResponse {
            node_ids: members.iter().map(|node| node.0).collect(),
            groups: risks.into_iter().map(describe).collect(),
        })
    }

    /// Zones that differ only in case are probably one.
    fn members_in(&self, zone: &str, catalog: &Catalog) -> Result<BTreeSet<NodeId>, Status> {
        let announced = self.scope.store().announced();
        let is_in_zone = |node: &NodeId| {
            let stored = catalog.placement().and_then(|it| it.site(*node));
            let site = announced.get(node).map(|it| &it.site).or(stored);
            site.is_some_and(|site| site.zone.eq_ignore_ascii_case(zone))
        };
        let members: BTreeSet<_> = catalog.listed().map(|it| it.id).filter(is_in_zone).collect();
        if members.is_empty() {
            return Err(Status::invalid(format!("no member is known to be in zone {}", quoted(zone))));
        }
        Ok(members)
    }
}

fn name_of(group: ShardId, catalog: &Catalog) -> String {
    let created = catalog.keyspaces().groups().find(|(_, it)| it.id() == group);
    match (created, GroupKind::find(group, catalog.founding.shards)) {
        (Some((keyspace, _)), _) => format!("keyspace {}", keyspace.name),
        (None, Ok(GroupKind::Hashed) | Err(_)) => format!("shard {group}"),
        (None, Ok(kind)) => format!("{} group", kind.name()),
    }
}

fn reason_of(shortfall: &Shortfall) -> String {
    let failing: Vec<_> = shortfall.failing.iter().map(ToString::to_string).collect();
    match (shortfall, &failing[..]) {
        (Shortfall { lacks_links: true, .. }, _) => "the other voters lack links to each other".into(),
        (Shortfall { is_changing: true, .. }, _) => "the voters are changing".into(),
        (_, []) => "too few voters would remain".into(),
        (_, [node]) => format!("member {node} is down, stalled, full or not caught up"),
        _ => format!("members {} are down, stalled, full or not caught up", failing.join(", ")),
    }
}
