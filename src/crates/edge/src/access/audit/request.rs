//! The parts of a request that its audit line shows. Fields are chosen by name, so no secret is among them.

use distribkv_client::wire::{etcdserverpb as pb, v1};
use distribkv_state::mvcc::{Command, Step};
use prost::Message;

use super::line::shortened;
use crate::grpc::{AuthCall, EtcdMethod, MaintenanceCall, MemberCall, Method, RawMessage, ShardCall, Unary};

/// The most bytes that a line shows of each end of a permission's range.
const KEY_BYTES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Request {
    /// The user, role, member or domain that it names.
    pub(super) name: Option<String>,
    /// The keyspace that it names.
    pub(super) keyspace: Option<String>,
    pub(super) detail: Option<String>,
    /// It changes nothing, or is one of the many steps of an audited change. Only a refusal gets a line.
    pub(super) is_routine: bool,
}

impl Request {
    /// `None`: the message is malformed, or has nothing to show.
    pub(super) fn of(method: Method, message: &RawMessage) -> Option<Self> {
        match method {
            Method::Etcd(EtcdMethod::Auth(call)) => of_auth(call, message),
            Method::Etcd(EtcdMethod::Member(call)) => of_etcd_member(call, message),
            Method::Etcd(EtcdMethod::Maintenance(MaintenanceCall::Alarm)) => decode(message).map(of_alarm),
            Method::Etcd(EtcdMethod::Maintenance(MaintenanceCall::MoveLeader)) => {
                Some(member(decode::<pb::MoveLeaderRequest>(message)?.target_id))
            }
            Method::Unary(Unary::Shard(ShardCall::TransferLeadership)) => {
                let v1::TransferLeadershipRequest { shard, to } = decode(message)?;
                Some(member(to).with(&format!("shard {shard}")))
            }
            Method::Unary(Unary::ChangeMembers) => of_native_member(decode(message)?),
            Method::Unary(Unary::PreviewMembers) => {
                let change = decode::<v1::PreviewMembersRequest>(message)?.change?;
                Some(Self { is_routine: true, ..of_native_member(change)? })
            }
            Method::Unary(Unary::CancelRemoval) => {
                Some(member(decode::<v1::CancelRemovalRequest>(message)?.node_id))
            }
            Method::Unary(Unary::ChangePlacement) => of_placement(decode(message)?),
            Method::Unary(Unary::ChangeKeyspace) => of_keyspace(decode(message)?),
            Method::Unary(Unary::SetRateLimits) => decode(message).map(of_rate_limits),
            Method::Unary(Unary::Mirror) => decode(message).map(of_mirror),
            Method::Unary(Unary::ForgetArchiver) => {
                Some(named(&decode::<v1::ForgetArchiverRequest>(message)?.url))
            }
            Method::Unary(Unary::SetCertificate) => {
                let v1::SetCertificateRequest { keyspace, user, allowed } = decode(message)?;
                let request = named(&user).with(if allowed { "allow" } else { "deny" });
                Some(Self { keyspace: Some(shortened(&keyspace)), ..request })
            }
            Method::Unary(
                Unary::ImportKeys
                | Unary::ExportSettings
                | Unary::ExportAccounts
                | Unary::CheckStop
                | Unary::LogPositions
                | Unary::ReadLog
                | Unary::HoldLog,
            ) => Some(Self { is_routine: true, ..Self::default() }),
            _ => None,
        }
    }

    pub(super) fn with(self, detail: &str) -> Self {
        Self { detail: Some(shortened(detail)), ..self }
    }
}

pub(super) fn named(name: &str) -> Request {
    Request { name: Some(shortened(name)), ..Request::default() }
}

fn member(id: impl Into<u64>) -> Request {
    named(&id.into().to_string())
}

/// Decodes a copy, within the same limits as the call.
fn decode<M: Message + Default + 'static>(message: &RawMessage) -> Option<M> {
    let reserved = message.reserved.budget().force_reserve(0);
    Some(RawMessage { bytes: message.bytes.clone(), reserved }.decode().ok()?.0)
}

fn of_auth(call: AuthCall, message: &RawMessage) -> Option<Request> {
    use AuthCall::*;
    Some(match call {
        Authenticate => named(&decode::<pb::AuthenticateRequest>(message)?.name),
        UserAdd => named(&decode::<pb::AuthUserAddRequest>(message)?.name),
        UserDelete => named(&decode::<pb::AuthUserDeleteRequest>(message)?.name),
        UserChangePassword => named(&decode::<pb::AuthUserChangePasswordRequest>(message)?.name),
        RoleAdd => named(&decode::<pb::AuthRoleAddRequest>(message)?.name),
        RoleDelete => named(&decode::<pb::AuthRoleDeleteRequest>(message)?.role),
        UserGrantRole => {
            let pb::AuthUserGrantRoleRequest { user, role } = decode(message)?;
            named(&user).with(&role)
        }
        UserRevokeRole => {
            let pb::AuthUserRevokeRoleRequest { name, role } = decode(message)?;
            named(&name).with(&role)
        }
        RoleGrantPermission => {
            let pb::AuthRoleGrantPermissionRequest { name, perm } = decode(message)?;
            let granted = perm?;
            let keys = range(&granted.key, &granted.range_end);
            named(&name).with(&format!("{} {keys}", granted.perm_type().as_str_name()))
        }
        RoleRevokePermission => {
            let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = decode(message)?;
            named(&role).with(&range(&key, &range_end))
        }
        AuthEnable | AuthDisable | AuthStatus | UserGet | UserList | RoleGet | RoleList => return None,
    })
}

fn range(key: &[u8], end: &[u8]) -> String {
    let quoted = |key: &[u8]| {
        let (start, rest) = key.split_at(key.len().min(KEY_BYTES_MAX));
        format!("'{}'{}", start.escape_ascii(), if rest.is_empty() { "" } else { "..." })
    };
    if end.is_empty() { quoted(key) } else { format!("{} to {}", quoted(key), quoted(end)) }
}

fn of_alarm(request: pb::AlarmRequest) -> Request {
    let detail = format!("{} {}", request.action().as_str_name(), request.alarm().as_str_name());
    let is_routine = request.action() == pb::alarm_request::AlarmAction::Get;
    Request { is_routine, ..member(request.member_id).with(&detail) }
}

fn addition(is_learner: bool, urls: &[String]) -> String {
    format!("add {} at {}", if is_learner { "learner" } else { "voter" }, urls.join(","))
}

fn of_etcd_member(call: MemberCall, message: &RawMessage) -> Option<Request> {
    Some(match call {
        MemberCall::Add => {
            let add: pb::MemberAddRequest = decode(message)?;
            Request::default().with(&addition(add.is_learner, &add.peer_ur_ls))
        }
        MemberCall::Promote => member(decode::<pb::MemberPromoteRequest>(message)?.id),
        MemberCall::Remove => member(decode::<pb::MemberRemoveRequest>(message)?.id),
        MemberCall::Update => {
            let update: pb::MemberUpdateRequest = decode(message)?;
            member(update.id).with(&update.peer_ur_ls.join(","))
        }
    })
}

fn of_native_member(request: v1::ChangeMembersRequest) -> Option<Request> {
    use v1::change_members_request::Change;
    Some(match request.change? {
        Change::Add(add) => {
            let replaced =
                if add.replaces == 0 { String::new() } else { format!("replace {}: ", add.replaces) };
            named(&add.name).with(&(replaced + &addition(add.learner, &add.peer_urls)))
        }
        Change::Promote(node) => member(node).with("promote"),
        Change::Remove(node) => member(node).with("remove"),
        Change::Update(new) => member(new.node_id).with(&format!("update to {}", new.peer_urls.join(","))),
    })
}

fn of_placement(request: v1::ChangePlacementRequest) -> Option<Request> {
    use v1::change_placement_request::Change;
    let change = match request.change? {
        Change::Set(v1::PlacementSettings { replicas, dead_after_ms }) => {
            let replicas =
                replicas.map(|it| if it == 0 { "replicas all".into() } else { format!("replicas {it}") });
            let dead_after = dead_after_ms.map(|ms| format!("dead after {ms} ms"));
            replicas.into_iter().chain(dead_after).collect::<Vec<_>>().join(", ")
        }
        Change::Paused(true) => "pause".to_owned(),
        Change::Paused(false) => "resume".to_owned(),
    };
    let detail = if request.dry_run { change + ", dry run" } else { change };
    Some(Request { is_routine: request.dry_run, ..Request::default() }.with(&detail))
}

fn of_mirror(request: v1::MirrorRequest) -> Request {
    use v1::mirror_request::Call;
    let step = match request.call {
        Some(Call::SetUsers(_)) => return Request::default().with("copy users"),
        Some(Call::Command(command))
            if let Ok(Command::Mirror(command)) = Command::decode(command.clone()) =>
        {
            Some(command.step)
        }
        _ => None,
    };
    Request::default().with(match step {
        Some(Step::Begin { .. }) => "load",
        Some(Step::Follow { .. }) => "follow",
        Some(Step::Fence) => "begin or end a fence",
        Some(Step::Seal { .. }) => "seal",
        Some(Step::Promote { skipped: 0 }) => "promote",
        Some(Step::Promote { .. }) => "promote by force",
        Some(Step::Close { .. }) => "fence",
        Some(Step::Reopen) => "unfence",
        _ => return Request { is_routine: true, ..Request::default() },
    })
}

fn of_rate_limits(request: v1::SetRateLimitsRequest) -> Request {
    let v1::SetRateLimitsRequest { keyspace, limits } = request;
    let (limits, mut parts) = (limits.unwrap_or_default(), Vec::new());
    for (unit, rate) in [("calls", limits.calls_per_second), ("bytes", limits.bytes_per_second)] {
        parts.extend(rate.map(|rate| match rate {
            0 => format!("no limit on {unit}"),
            rate => format!("{rate} {unit}/s"),
        }));
    }
    parts.extend(limits.weight.map(|weight| match weight {
        0 => "default weight".to_owned(),
        weight => format!("weight {weight}"),
    }));
    Request { keyspace: Some(shortened(&keyspace)), ..Request::default().with(&parts.join(", ")) }
}

fn of_keyspace(request: v1::ChangeKeyspaceRequest) -> Option<Request> {
    use v1::change_keyspace_request::Change;
    use v1::keyspace_retention::Kept;
    let change = request.change?;
    let verb = match &change {
        Change::SetDomain(_) => return Some(named(&request.name).with("set domain")),
        Change::ForgetDomains(_) => return Some(Request::default().with("forget former domains")),
        Change::Check(_) => "check",
        Change::Create(_) => "create",
        Change::Update(_) => "update",
        Change::Delete(delete) if delete.force => "delete by force",
        Change::Delete(_) => "delete",
        Change::BeginRestore(_) => "begin restore",
        Change::FinishRestore(finish) if finish.force => "finish restore by force",
        Change::FinishRestore(_) => "finish restore",
        Change::CancelRestore(_) => "cancel restore",
    };
    let settings = request.settings.unwrap_or_default();
    let mut parts = vec![verb.to_owned()];
    parts.extend(settings.port.map(|port| format!("port {port}")));
    parts.extend(settings.quota_bytes.map(|bytes| format!("quota {bytes} bytes")));
    parts.extend(settings.retention.map(|retention| match retention.kept {
        Some(Kept::PeriodMs(period)) => format!("retention {period} ms"),
        Some(Kept::Revisions(count)) => format!("retention {count} revisions"),
        None => "default retention".to_owned(),
    }));
    Some(Request {
        name: None,
        keyspace: Some(shortened(&request.name)),
        detail: Some(parts.join(", ")),
        is_routine: matches!(change, Change::Check(_)),
    })
}
