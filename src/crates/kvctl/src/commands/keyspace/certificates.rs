//! The names that the users of several keyspaces share: warnings, and the decisions on their certificates.

use distribkv_archive::name::TimelineId;
use distribkv_archive::record::{Record, export_whole};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::Clerk;
use distribkv_client::wire::v1::{ExportSettingsRequest, SetCertificateRequest};
use distribkv_state::auth::{Collision, Policy};
use serde_json::json;

use super::args::UserOfKeyspace;
use crate::shared::catalog::explain_call;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

/// The most warnings, and the most keyspaces in one of them.
const SHOWN_MAX: usize = 20;

pub async fn decide(context: &Context, target: UserOfKeyspace, allowed: bool) -> Result<(), Failure> {
    let UserOfKeyspace { name, common_name: user } = target;
    let request = SetCertificateRequest { keyspace: name.clone(), user: user.clone(), allowed };
    context.clerk.keyspaces().set_certificate(request).await.map_err(explain_call)?;
    let result = if allowed { "allowed" } else { "denied" };
    context.report(
        &format!("{result} the certificate {user:?} in keyspace {name}"),
        &json!({"result": result, "name": name, "user": user}),
    )
}

/// The users of all keyspaces.
pub struct Names {
    record: Record,
    collisions: Vec<Collision>,
}

impl Names {
    /// `None`: no quorum answers, or the node lacks the call.
    pub async fn read(clerk: &Clerk) -> Option<Self> {
        let answer = export_whole(&clerk.keyspaces(), ExportSettingsRequest::default()).await.ok()??;
        let mut record = Record::new(TimelineId(answer.cluster_id), answer.version, answer.settings?).ok()?;
        record.policy.tenants.retain(|id, _| record.keyspaces.all().iter().any(|it| it.id == *id));
        Some(Self { collisions: record.policy.collisions(), record })
    }

    /// Refuses the users of a snapshot before its keys are sent. The node checks them again.
    pub fn check(&self, accounts: &Policy) -> Result<(), Failure> {
        let names = self.record.policy.operators_among(accounts);
        if names.is_empty() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "the snapshot's users {names:?} have the names of operators, so their certificates would manage \
             the whole cluster. Give the operators other names, or pass --without-user if the tenant has no \
             such certificate. Nothing was changed"
        )))
    }

    /// The users of a keyspace whose certificates count there, and in another one too.
    pub fn shared_by(&self, keyspace: &str) -> Vec<String> {
        let id = self.record.keyspaces.named(keyspace).map(|it| it.id);
        let shared = self.collisions.iter().filter(|it| it.accepted.len() > 1 && it.accepted.contains(&id));
        shared.map(|it| it.name.clone()).collect()
    }

    /// Warns of the collisions of all users, or of those of a restored snapshot.
    pub fn warn(&self, restored: Option<&Policy>) {
        let wanted =
            self.collisions.iter().filter(|it| restored.is_none_or(|own| own.users.contains_key(&it.name)));
        let warnings: Vec<_> = wanted.flat_map(|it| self.warnings(it, restored.is_some())).collect();
        for warning in warnings.iter().take(SHOWN_MAX) {
            note(format_args!("warning: {warning}"));
        }
        if warnings.len() > SHOWN_MAX {
            note(format_args!("warning: {} more collisions of names", warnings.len() - SHOWN_MAX));
        }
    }

    fn warnings(&self, collision: &Collision, is_restored: bool) -> Vec<String> {
        let Collision { name, accepted, password_only, locked_out, is_confirmed } = collision;
        let all = accepted.iter().chain(password_only).chain(locked_out);
        let created: Vec<_> = all.copied().filter(Option::is_some).collect();
        if self.record.policy.is_operator(name) && !created.is_empty() {
            return vec![format!(
                "the operator {name:?} takes the place of a user in {}: a tenant's certificate with this \
                 name is an operator's. Give the operator another name",
                self.list(&created)
            )];
        }
        let mut warnings = Vec::new();
        if accepted.len() > 1 && !is_confirmed {
            warnings.push(format!(
                "the certificate {name:?} counts in several keyspaces: {}. For each, run `kvctl keyspace \
                 allow-certificate` or `deny-certificate`",
                self.list(accepted)
            ));
        }
        let mut denied = locked_out.clone();
        if is_restored {
            denied.extend(password_only);
        }
        if !denied.is_empty() {
            warnings.push(format!(
                "the certificate {name:?} does not count for the user in {}. If it belongs to that tenant, \
                 run `kvctl keyspace allow-certificate`",
                self.list(&denied)
            ));
        }
        warnings
    }

    fn list(&self, keyspaces: &[Option<u64>]) -> String {
        let created = self.record.keyspaces.all().iter().map(|it| (Some(it.id), it.name.as_str()));
        let listed =
            [(None, DEFAULT_NAME)].into_iter().chain(created).filter(|(id, _)| keyspaces.contains(id));
        let shown = listed.map(|(_, name)| name).take(SHOWN_MAX).collect::<Vec<_>>().join(", ");
        match keyspaces.len().saturating_sub(SHOWN_MAX) {
            0 => shown,
            more => format!("{shown} and {more} more"),
        }
    }
}
