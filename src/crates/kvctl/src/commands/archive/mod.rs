//! `kvctl archive`. The crate `distribkv_archive` has the formats, the archiver and the restore.

pub mod args;
mod list;
mod native_log;
mod run;
mod verify;

use distribkv_archive::archiver::reported_url;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

pub use list::list;
pub use run::run;
pub use verify::verify;

/// Takes the URL as the status shows it, or as the archiver got it.
pub async fn forget(context: &Context, url: String) -> Result<(), Failure> {
    let client = context.clerk.keyspaces();
    let mut names = vec![reported_url(&url), url];
    names.dedup();
    for name in names {
        if client.forget_archiver(name.clone()).await? {
            return context.report("ok", &json!({"forgotten": name}));
        }
    }
    note("no archiver of this keyspace has reported that URL; `kvctl status --all` lists them");
    Err(Failure::Negative)
}
