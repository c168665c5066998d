//! `kvctl member check-stop`.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::wire::v1::{CheckStopRequest, CheckStopResponse};
use serde_json::{Value, json};

use super::args::CheckStop;
use super::{Run, refusal_of};
use crate::shared::escape::escape;
use crate::shared::failure::{Failure, UNAVAILABLE, reason_of};
use crate::shared::print::note;
use crate::shared::table::list_of;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most groups that a line names.
const NAMED_MAX: usize = 16;
const NO_QUORUM: &str =
    "the system group has no leader that answers, so no member may stop; run `kvctl status`";

pub async fn run(run: &Run<'_>, args: CheckStop) -> Result<(), Failure> {
    let mut printed = String::new();
    let response = loop {
        let obstacle = match ask(run, &args).await {
            Ok(response) if response.groups.is_empty() || !args.wait => break response,
            Ok(response) if response.groups.iter().any(|it| it.is_lasting) => break response,
            Ok(response) => risks_of(&response).join("; "),
            Err(Failure::Call(_, error)) if error.is_unknown_call() => {
                return Err(Failure::usage("no node that answers has this command; it needs version 0.7.0"));
            }
            Err(Failure::Call(_, error @ Error::TryAgain { .. })) if args.wait => reason_of(&error),
            Err(Failure::Exit(UNAVAILABLE, text)) if args.wait => text,
            Err(failure) => return Err(failure),
        };
        if obstacle != printed {
            note(format_args!("waiting: {obstacle}"));
            printed = obstacle;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let plural = if response.node_ids.len() == 1 { "" } else { "s" };
    let (members, may_stop) =
        (format!("member{plural} {}", list_of(&response.node_ids)), response.groups.is_empty());
    let text = || match may_stop {
        true => format!("ok {members} may stop\n"),
        false => format!("{members} must not stop\n{}\n", risks_of(&response).join("\n")),
    };
    let groups =
        response.groups.iter().map(|it| json!({"group": it.group, "name": it.name, "reason": it.reason}));
    let object =
        || json!({"members": response.node_ids, "may_stop": may_stop, "groups": groups.collect::<Value>()});
    run.context.format.print(text, object)?;
    if may_stop { Ok(()) } else { Err(Failure::Negative) }
}

async fn ask(run: &Run<'_>, args: &CheckStop) -> Result<CheckStopResponse, Failure> {
    // The client learns the other members, because its endpoints may have an earlier version.
    run.members.list(Default::default()).await?;
    let mut request = CheckStopRequest { node_ids: Vec::new(), zone: args.zone.clone().unwrap_or_default() };
    for name in &args.members {
        match run.find(name).await {
            // A node has just answered, and only this list needs a quorum.
            Err(Failure::Call(_, Error::TryAgain { .. })) => return Err(Failure::unavailable(NO_QUORUM)),
            found => request.node_ids.push(found?.node_id),
        }
    }
    run.members.check_stop(request).await.map_err(refusal_of)
}

/// One text for each reason.
fn risks_of(response: &CheckStopResponse) -> Vec<String> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for group in &response.groups {
        names.entry(escape(group.reason.as_bytes())).or_default().push(escape(group.name.as_bytes()));
    }
    let text = |(reason, mut names): (String, Vec<String>)| {
        if names.len() > NAMED_MAX {
            let further = names.split_off(NAMED_MAX).len();
            names.push(format!("{further} more"));
        }
        format!("{} would have no quorum: {reason}", names.join(", "))
    };
    names.into_iter().map(text).collect()
}
