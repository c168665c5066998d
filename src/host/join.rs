//! Asks other nodes for the description of their cluster: for a node that joins, and for one whose list of
//! members is so old that it reaches none of them.

use std::io;
use std::time::Duration;

use distribkv_client::tls::NodeTls;
use distribkv_cluster::admission::Invitation;
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use distribkv_shard::Runner;
use futures_lite::future::or;

use crate::host::connector::Connector;
use crate::host::handshake::ask_invitation;

/// The time that a node has to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the contacts of a running node are asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Nodes that may be members.
pub struct Contacts(Vec<(String, Connector)>);

/// No contact has answered.
pub struct Unanswered {
    pub reasons: String,
}

impl Contacts {
    /// The addresses are those for peers, as `host:port`.
    #[must_use]
    pub fn new(addresses: &[String], tls: &NodeTls) -> Self {
        Self(addresses.iter().map(|it| (it.clone(), Connector::new(ANSWER_TIMEOUT, tls.clone()))).collect())
    }

    /// The newest description that the nodes have.
    ///
    /// # Errors
    /// None of them answers.
    pub async fn ask(&self, env: &RingEnv) -> Result<Invitation, Unanswered> {
        self.ask_within(env, None).await
    }

    /// Like [`Self::ask`], without the nodes of other clusters than `own`.
    #[doc(hidden)]
    pub async fn ask_within(&self, env: &RingEnv, own: Option<&Catalog>) -> Result<Invitation, Unanswered> {
        self.ask_unless(env, |it| own.is_some_and(|own| !own.is_same_cluster(&it.catalog))).await
    }

    async fn ask_unless(
        &self,
        env: &RingEnv,
        is_stray: impl Fn(&Invitation) -> bool,
    ) -> Result<Invitation, Unanswered> {
        let (mut answers, mut errors) = (Vec::new(), Vec::new());
        for (address, connector) in &self.0 {
            let asked = async { ask_invitation(&mut connector.connect(address).await?).await };
            let late = async {
                env.sleep(ANSWER_TIMEOUT).await;
                Err(io::ErrorKind::TimedOut.into())
            };
            match or(asked, late).await {
                Ok(invitation) if is_stray(&invitation) => {
                    errors.push(format!("{address} belongs to another cluster"));
                }
                Ok(invitation) => answers.push(invitation),
                Err(error) if is_closed(&error) => {
                    errors.push(format!(
                        "{address} closed the connection: it is no port for peers, is older than 0.3.0, or \
                         lists no member on this host yet (`kvctl member add`)"
                    ));
                }
                Err(error) => errors.push(format!("no answer from {address}: {error}")),
            }
        }
        let newest = answers.into_iter().max_by_key(|answer| answer.catalog.revision);
        newest.ok_or_else(|| Unanswered { reasons: errors.join("; ") })
    }

    /// Offers the answers to a running node. The first one may be outdated too.
    pub(super) async fn refresh(self, env: RingEnv, runner: Runner<RingEnv>) {
        let is_stray = |it: &Invitation| {
            !runner.members().is_same_cluster(&it.catalog)
                || runner.instance().is_some_and(|own| it.has_other_instance(own))
        };
        while !self.0.is_empty() {
            match self.ask_unless(&env, is_stray).await {
                Ok(invitation) => runner.offer_members(invitation.catalog.into()),
                Err(error) => tracing::debug!(error = error.reasons, "cannot ask for the members, retrying"),
            }
            env.sleep(RETRY_INTERVAL).await;
        }
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
