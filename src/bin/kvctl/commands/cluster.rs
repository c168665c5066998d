//! `kvctl cluster`.

use clap::Subcommand;
use distribkv_client::ErrorKind;
use distribkv_client::wire::v1::change_keyspace_request::{Change, Plain};
use serde_json::json;

use crate::shared::catalog;
use crate::shared::context::Context;
use crate::shared::failure::Failure;

/// Changes the settings of the whole cluster, and finalizes its upgrade
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Changes a setting
    Set {
        /// keyspace-domain=DOMAIN: the TLS server names NAME.DOMAIN and NAME.MEMBER.DOMAIN select the
        /// keyspace NAME. Names under the eight previous domains keep working, even if DOMAIN is empty
        #[arg(value_name = "SETTING=VALUE", value_parser = keyspace_domain)]
        domain: String,
        /// Names below the former domains reach the keyspace etcd again. This undoes a mistaken domain
        #[arg(long)]
        forget_former: bool,
    },
    /// Ends an upgrade: turns on the features of the new version, for good
    ///
    /// Until then the nodes write only the formats of the previous version, and can return to it. Afterwards
    /// that version opens neither their data directories nor new backups, so upgrade archivers first. All
    /// members must be up. The cluster keeps serving, and the command may be repeated.
    Finalize,
}

pub async fn run(context: &Context, command: ClusterCommand) -> Result<(), Failure> {
    let ClusterCommand::Set { domain, forget_former } = command else { return finalize(context).await };
    catalog::change(context, &domain, None, Change::SetDomain(Plain {})).await?;
    if forget_former {
        catalog::change(context, "", None, Change::ForgetDomains(Plain {})).await?;
    }
    context.report(&format!("ok keyspace-domain={domain}"), &json!({"keyspace_domain": domain}))
}

async fn finalize(context: &Context) -> Result<(), Failure> {
    let features = context.clerk.finalize().await.map_err(|error| match error.last() {
        Some(last) if error.is_unknown_call() => {
            Failure::usage(format!("cannot finalize: {} runs an earlier version", last.address))
        }
        Some(last) if error.kind() == ErrorKind::InvalidRequest => Failure::usage(&last.detail),
        _ => error.into(),
    })?;
    let text = format!("ok finalized features={}", features.enabled.join(","));
    context.report(&text, &json!({"finalized": true, "features": features.enabled}))
}

fn keyspace_domain(text: &str) -> Result<String, &'static str> {
    let domain = text.strip_prefix("keyspace-domain=").ok_or("expected keyspace-domain=DOMAIN")?;
    Ok(domain.trim_end_matches('.').to_ascii_lowercase())
}
