//! `kvctl mirror`: makes a keyspace follow an etcd or another cluster, and switches to it.
//!
//! | module | content |
//! |---|---|
//! | `context`, `remote`, `source`, `pair`, `ports` | the connections to both sides, and their calls |
//! | `run`, `load`, `follow`, `events` | the stages of `run`; a load; the loops of a mirror; its watch |
//! | `switch`, `fence`, `alarm_fence`, `promote` | `fence` and `unfence`; the fences; the promotion |
//! | `status`, `verify`, `lag` | the commands that only read; whether `run` is alive |
//! | `waiters` | the clients of locks that a switch may cancel |
//! | `members`, `recorded` | finds the source's addresses; their text in the mirror's record |
//! | `args`, `fault`, `service` | the command line; errors; the start and the end of `run` |
//!
//! kvctl is the only client of the source, so no node holds its credentials. The decisions that the
//! simulator checks are in [`distribkv_archive::mirroring`].

mod alarm_fence;
pub mod args;
mod context;
mod events;
mod fault;
mod fence;
mod follow;
mod force;
mod lag;
mod load;
mod members;
mod pair;
mod ports;
mod promote;
mod recorded;
mod remote;
mod run;
mod service;
mod source;
mod status;
mod switch;
mod verify;
mod waiters;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use args::MirrorCommand;
use context::MirrorContext;

pub async fn run(global: &Context, command: MirrorCommand) -> Result<(), Failure> {
    if let MirrorCommand::Run(args) = &command {
        return Box::pin(service::run(global, args)).await;
    }
    let context = &MirrorContext::connect(global, global.keyspace.name()).await?;
    match command {
        MirrorCommand::Run(_) => unreachable!("it connects by itself"),
        MirrorCommand::Status => status::status(context).await,
        MirrorCommand::Verify(source) => verify::verify(context, &context.pair(&source).await?).await,
        MirrorCommand::Fence(args) => {
            let mut pair = context.pair(&args.source).await?;
            pair.allows_operators |= args.allow_operators;
            Box::pin(switch::fence(context, &pair, &args)).await
        }
        MirrorCommand::Unfence(source) => switch::unfence(context, &context.pair(&source).await?).await,
        MirrorCommand::Promote(args) => promote::promote(context, &args).await,
    }
}
