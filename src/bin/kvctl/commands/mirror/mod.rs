//! `kvctl mirror`: makes a keyspace follow an etcd or another cluster, and switches to it.
//!
//! | module | content |
//! |---|---|
//! | `context`, `remote`, `source`, `pair`, `ports` | the connections to both sides, and their calls |
//! | `run`, `load`, `follow`, `events` | the stages of `run`; a load; the loops of a mirror; its watch |
//! | `switch`, `fence`, `promote` | `fence` and `unfence`; the changes of the source; the promotion |
//! | `status`, `verify`, `lag` | the commands that only read; whether `run` is alive |
//! | `waiters` | the clients of locks that a switch may cancel |
//! | `recorded` | the source's addresses in the mirror's record |
//! | `args`, `fault`, `log` | the command line; errors; the lines of `run` |
//!
//! kvctl is the only client of the source, so no node holds its credentials. The decisions that the
//! simulator checks are in [`distribkv_archive::mirroring`].

pub mod args;
mod context;
mod events;
mod fault;
mod fence;
mod follow;
mod force;
mod lag;
mod load;
mod log;
mod pair;
mod ports;
mod promote;
mod recorded;
mod remote;
mod run;
mod source;
mod status;
mod switch;
mod verify;
mod waiters;

use distribkv_state::mvcc::Stage;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print;
use crate::shared::signals::Signals;
use args::MirrorCommand;
use context::MirrorContext;
use recorded::Recorded;
use run::Runner;

pub async fn run(global: &Context, command: MirrorCommand) -> Result<(), Failure> {
    let context = &MirrorContext::connect(global, global.keyspace.name()).await?;
    match command {
        MirrorCommand::Run { source, allow_public, reload } => {
            // A service may start again after the promotion, when the source is gone.
            let status = context.target.summary().await?;
            let is_former = status.mirror.stage == Stage::Serving && !status.is_unused();
            if is_former && Recorded::of(&status.mirror).arguments == source.access.text(&source.source) {
                print::log("the keyspace serves clients, and no longer follows this source");
                return Ok(());
            }
            let pair = context.pair(&source).await?;
            let runner = Runner::new(&pair, &source.access.flags, allow_public, reload);
            match Signals::catch().unless_received(Box::pin(runner.run())).await.transpose()? {
                Some(status) => {
                    print::log(format_args!("the keyspace is promoted, at revision {}", status.revision))
                }
                None => print::log("stopped"),
            }
            Ok(())
        }
        MirrorCommand::Status => status::status(context).await,
        MirrorCommand::Verify(source) => verify::verify(context, &context.pair(&source).await?).await,
        MirrorCommand::Fence { source, yes } => {
            let has_credentials = source.access.flags.has_credentials();
            Box::pin(switch::fence(context, &context.pair(&source).await?, yes, has_credentials)).await
        }
        MirrorCommand::Unfence(source) => switch::unfence(context, &context.pair(&source).await?).await,
        MirrorCommand::Promote(args) => promote::promote(context, &args).await,
    }
}
