//! `kvctl mirror verify`: compares all keys of both sides at the mirror's revision.

use distribkv_archive::mirroring::{Difference, Differences, Pages};
use distribkv_archive::progress::Progress;
use distribkv_client::wire::etcdserverpb::RangeRequest;
use distribkv_client::{Error, keyspace};
use distribkv_state::mvcc::KeyValue;
use serde_json::json;

use super::context::MirrorContext;
use super::fault::MirrorFault;
use super::pair::{Pair, check_order};
use super::source::version_of;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::print::{Format, print, print_json, start_progress};
use crate::shared::source::all_keys;

/// The differences that are printed. All are counted.
const LISTED_MAX: usize = 20;

struct Scan {
    pages: keyspace::Pages,
    fault: fn(Error) -> MirrorFault,
    /// The keys so far, on the side that shows the progress.
    progress: Option<(usize, Progress)>,
}

impl Pages for Scan {
    type Error = MirrorFault;

    async fn next_page(&mut self) -> Result<Vec<KeyValue>, MirrorFault> {
        let page = match self.pages.next().await {
            Err(error) if error.is_compacted() => {
                return Err(MirrorFault::Later(
                    "the mirror's revision is compacted: repeat the command once `run` has caught up".into(),
                ));
            }
            page => page.map_err(self.fault)?.unwrap_or_default(),
        };
        if let Some((keys, progress)) = &mut self.progress {
            *keys += page.len();
            progress.show(|| format!("compared {keys} keys"));
        }
        Ok(page.into_iter().map(version_of).collect())
    }
}

pub async fn verify(context: &MirrorContext<'_>, pair: &Pair<'_>) -> Result<(), Failure> {
    let (status, newest) = (pair.following().await?, pair.source.revision().await?);
    let revision = status.revision;
    check_order(newest, revision)?;
    let source = pair.source.keyspace.scan(pair.source.all_keys(revision));
    let mirror = pair.target.clerk.keyspace().scan(RangeRequest { serializable: true, ..all_keys(revision) });
    let mut differences = Differences::new(
        Scan { pages: source, fault: MirrorFault::Source, progress: Some((0, start_progress())) },
        Scan { pages: mirror, fault: MirrorFault::Target, progress: None },
    );
    let (mut listed, mut count) = (Vec::new(), 0_u64);
    while let Some(difference) = differences.find().await? {
        count += 1;
        let (kind, kv) = match difference {
            Difference::Missing(kv) => ("missing", kv),
            Difference::Changed(kv) => ("changed", kv),
            Difference::Extra(kv) => ("extra", kv),
        };
        listed.extend((listed.len() < LISTED_MAX).then(|| (kind, escape(&kv.key))));
    }
    if context.global.format == Format::Json {
        let first: Vec<_> = listed.iter().map(|(kind, key)| json!({"kind": kind, "key": key})).collect();
        print_json(
            &json!({"revision": revision.0, "keys": status.keys, "differences": count, "first": first}),
        )?;
    } else if count == 0 {
        print(&format!("ok: {} keys are equal at revision {revision}\n", status.keys))?;
    } else {
        let lines: Vec<_> = listed.iter().map(|(kind, key)| format!("{kind}\t{key}\n")).collect();
        let advice = "do not switch; `kvctl mirror run --reload` loads the mirror again";
        print(&format!("{}{count} keys differ at revision {revision}: {advice}\n", lines.concat()))?;
    }
    if count == 0 { Ok(()) } else { Err(Failure::Negative) }
}
