//! `kvctl get`.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use distribkv_client::wire::{etcdserverpb as pb, v1};

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::hint;
use crate::shared::input::{ReadArgs, bytes_of};
use crate::shared::json::{json_of_etcd_kv, json_of_kv};
use crate::shared::keys::consistency_of;
use crate::shared::print::{Format, print, print_bytes, print_json};

/// Prints the value of a key, byte for byte; a newline is added only on a terminal
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    /// The end of a range in etcdctl. The error names `kvctl scan`
    #[arg(hide = true)]
    pub end: Option<OsString>,
    /// Prints all keys with this prefix, as `kvctl scan` does
    #[arg(long, value_name = "KEY", num_args = 0..=1)]
    pub prefix: Option<Vec<OsString>>,
    /// With --prefix: maximum number of results; 0: no limit
    #[arg(long, value_name = "COUNT", requires = "prefix")]
    pub limit: Option<u64>,
    /// With --prefix: prints only the keys
    #[arg(long, requires = "prefix")]
    pub keys_only: bool,
    /// Waits until the native key changes, and prints its next state; --timeout limits only the first read
    #[arg(long, conflicts_with_all = ["prefix", "stale", "revision"])]
    pub wait: bool,
    /// With --wait: waits until the mod revision differs from this one; 0: until the key exists
    #[arg(long, value_name = "REVISION", requires = "wait")]
    pub mod_revision: Option<u64>,
    #[command(flatten)]
    pub read: ReadArgs,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    pub escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let key = bytes_of(args.key.unwrap_or_default(), args.escaped)?;
    let ReadArgs { revision, stale } = args.read;
    let is_json = context.format == Format::Json;
    let found = if let Some(etcd) = &context.etcd {
        if args.wait {
            return Err(Failure::usage("--wait needs a native key; in an etcd keyspace, use `kvctl watch`"));
        }
        let request =
            pb::RangeRequest { key: key.clone(), revision, serializable: stale, ..Default::default() };
        let kv = etcd.range(request).await?.kvs.pop();
        kv.map(|kv| (is_json.then(|| json_of_etcd_kv(&kv, json_of_kv)), kv.value))
    } else {
        let request = v1::GetRequest { key: key.clone(), consistency: consistency_of(stale).into() };
        let mut kv = context.clerk.get_with(request).await?.kv;
        let mod_revision = kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if args.wait && args.mod_revision.is_none_or(|known| known == mod_revision) {
            kv = context.clerk.wait_for_change(key.clone(), kv.as_ref()).await?.kv;
        }
        kv.map(|kv| (is_json.then(|| json_of_kv(&kv)), kv.value))
    };
    let Some((object, value)) = found else { return Err(hint::missing_key(context, &key).await) };
    if let Some(object) = object {
        return print_json(&object);
    }
    print_bytes(&value)?;
    if io::stdout().is_terminal() { print("\n") } else { Ok(()) }
}
