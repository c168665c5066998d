//! What every command on a mirror starts with: the connection to the target.

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::Clerk;

use super::args::SourceArgs;
use super::fault::MirrorFault;
use super::pair::Pair;
use super::remote::{Remote, Side};
use super::source::Source;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

pub struct MirrorContext<'a> {
    pub global: &'a Context,
    /// The name of the target's keyspace.
    pub keyspace: &'a str,
    pub target: Remote,
}

impl<'a> MirrorContext<'a> {
    pub async fn connect(global: &'a Context, keyspace: &'a str) -> Result<Self, Failure> {
        let target = Remote::connect(&global.clerk, Side::Target).await?;
        Ok(Self { global, keyspace, target: target.ok_or(MirrorFault::OldVersion("target"))? })
    }

    pub async fn pair(&self, args: &SourceArgs) -> Result<Pair<'_>, Failure> {
        self.pair_with(args.access.connect(&args.source, self.global.timeout)?, args).await
    }

    /// Like [`Self::pair`], with an existing client of the source.
    pub async fn pair_with(&self, clerk: Clerk, args: &SourceArgs) -> Result<Pair<'_>, Failure> {
        let SourceArgs { source, access } = args;
        let address = access.text(source);
        let source = Source::connect(clerk, self.target.id).await;
        if access.source_keyspace.is_some() && matches!(source, Err(MirrorFault::Source(_))) {
            note("if the source is an etcd, leave out --source-keyspace");
        }
        let allows_operators = self.keyspace != DEFAULT_NAME;
        Ok(Pair { target: &self.target, source: source?, address, allows_operators })
    }

    /// A command on this mirror, without the flags that reach its cluster.
    pub fn command(&self, name: &str, arguments: &str) -> String {
        if self.keyspace == DEFAULT_NAME {
            return format!("kvctl mirror {name} {arguments}");
        }
        format!("kvctl --keyspace {} mirror {name} {arguments}", self.keyspace)
    }
}
