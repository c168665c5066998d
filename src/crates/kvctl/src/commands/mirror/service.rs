//! The start and the end of `kvctl mirror run`.

use distribkv_state::mvcc::Stage;

use super::args::{RunArgs, SourceArgs};
use super::context::MirrorContext;
use super::recorded::Recorded;
use super::run::Runner;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::log;
use crate::shared::signals::Signals;

pub async fn run(global: &Context, args: &RunArgs) -> Result<(), Failure> {
    let SourceArgs { source, access } = &args.source;
    // This may ask for a password, so it is not repeated.
    let clerk = match access.connect(source, global.timeout) {
        Ok(clerk) => clerk,
        Err(_) if matches!(unless_promoted(global, &args.source).await, Ok(None)) => return Ok(()),
        Err(failure) => return Err(failure),
    };
    let work = args.wait.start(async || {
        let Some(context) = unless_promoted(global, &args.source).await? else { return Ok(()) };
        let mut pair = context.pair_with(clerk.clone(), &args.source).await?;
        pair.allows_operators |= args.allow_operators;
        let status = Box::pin(Runner::new(global, &pair, args).run()).await?;
        log(format_args!("the keyspace is promoted, at revision {}", status.revision));
        Ok(())
    });
    if Signals::catch().unless_received(work).await.transpose()?.is_none() {
        log("stopped");
    }
    Ok(())
}

/// Connects to the target. A service may start again after the promotion, when the source is gone.
async fn unless_promoted<'a>(
    global: &'a Context,
    args: &SourceArgs,
) -> Result<Option<MirrorContext<'a>>, Failure> {
    let context = MirrorContext::connect(global, global.keyspace.name()).await?;
    let status = context.target.summary().await?;
    let is_former = status.mirror.stage == Stage::Serving && !status.is_unused();
    if is_former && Recorded::of(&status.mirror).arguments == args.access.text(&args.source) {
        log("the keyspace serves clients, and no longer follows this source");
        return Ok(None);
    }
    Ok(Some(context))
}
