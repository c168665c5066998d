//! The outgoing links of one core: one to each other node of the adopted catalog.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_client::tls::NodeTls;
use distribkv_cluster::members::{Member, address_of};
use distribkv_cluster::place::system_group;
use distribkv_edge::members::Members;
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use distribkv_env::signal::Signal;
use futures_lite::future::or;

use crate::host::connector::Connector;
use crate::host::link::{self, LinkStatus, Links, Outgoing};
use crate::host::mesh::Question;
use crate::host::monitor::Monitor;
use crate::host::moves::Moves;
use crate::host::node::NodeCore;
use crate::host::sources::{Dialer, Path};
use crate::host::traffic::Metered;

/// Election timeouts without a leader after which the members may be outdated. A start takes fewer.
const OUTDATED_AFTER: u32 = 5;

/// What the links of a core need.
#[derive(Clone)]
pub(super) struct OutgoingLinks {
    pub(super) node: NodeCore<RingEnv>,
    pub(super) links: Links<RingEnv>,
    pub(super) monitor: Monitor<RingEnv>,
    pub(super) tls: NodeTls,
    pub(super) founders: Members,
    pub(super) moves: Moves,
}

impl OutgoingLinks {
    /// Opens and closes links as the members change. Core 0 also gives TLS the hosts of the members and
    /// the `contacts`.
    pub(super) async fn run(self, contacts: Vec<String>) {
        let runner = &self.node.runner;
        if self.node.core == CoreId(0) && self.tls.is_for_peers() {
            self.links.env.spawn(self.clone().watch_leader());
        }
        // The signal that closes each link.
        let mut open = BTreeMap::<NodeId, Signal>::new();
        loop {
            let (mut seen, catalog) = (runner.directory_version(), runner.members());
            if self.node.core == CoreId(0) {
                self.tls.set_addresses(
                    catalog.members.iter().flat_map(Member::addresses).chain(contacts.clone()),
                );
            }
            self.monitor.follow(&catalog);
            for (_, closed) in open.extract_if(.., |node, _| catalog.node(*node).is_none()) {
                closed.raise();
            }
            for to in catalog.members.iter().map(|member| member.id).filter(|id| *id != runner.node()) {
                open.entry(to).or_insert_with(|| self.start(to));
            }
            while runner.members().revision == catalog.revision {
                seen = runner.directory_changed(seen).await;
            }
        }
    }

    /// Notifies TLS when this node has been without a leader for so long that it may have missed new members.
    async fn watch_leader(self) {
        let (runner, mut timeouts) = (&self.node.runner, 0_u32);
        loop {
            self.links.env.sleep(self.links.election).await;
            let has_leader = runner.known(system_group(self.node.identity.shards)).is_serving;
            timeouts = if has_leader { 0 } else { timeouts.saturating_add(1) };
            self.tls.set_addresses_outdated(timeouts >= OUTDATED_AFTER);
        }
    }

    /// Keeps a link until the returned signal is raised.
    fn start(&self, to: NodeId) -> Signal {
        let (closed, this) = (Signal::default(), self.clone());
        let raised = closed.clone();
        self.links.env.spawn(async move {
            or(raised.wait(), this.keep(to)).await;
            this.node.runner.link_down(to);
            this.node.runner.drop_link(to);
        });
        closed
    }

    /// The addresses at which a node may be. Until the members change, the catalog has only the first one.
    fn addresses(&self, of: NodeId) -> Vec<String> {
        let catalog = self.node.runner.members();
        let mut all: Vec<_> = catalog.node(of).into_iter().flat_map(Member::addresses).collect();
        let founder =
            if catalog.is_activated() { None } else { self.founders.get(of, self.node.identity.node) };
        let further = founder.into_iter().flat_map(|it| it.peer_urls).filter_map(|url| address_of(&url));
        for address in further.chain(self.moves.address_of(of)) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    async fn keep(&self, to: NodeId) {
        let Self { node, links, monitor, tls, .. } = self;
        let (ancestors, waiting) = (node.identity.ancestors.clone(), node.mesh.link_signal(to));
        let outgoing = Outgoing { to, hello: || node.hello(), ancestors, waiting };
        // After each failure, the next of the member's addresses is tried.
        let failures = Cell::new(0usize);
        let connector = Connector::new(links.election * 3, tls.clone());
        let dialer = Dialer::new(links.env.clone(), connector, links.sources.clone(), to);
        let on_news = |news| {
            if let Some(Path::Source(source)) = dialer.finish(news == LinkStatus::Up) {
                if news != LinkStatus::Up {
                    return;
                }
                if node.core == CoreId(0) {
                    tracing::info!(peer = %to, %source, "linked to the source: the name failed or is slow");
                }
            }
            let has_failed = news != LinkStatus::Up && !dialer.is_pending();
            failures.set(failures.get().wrapping_add(has_failed.into()));
            let is_member = !node.runner.members().has_removed(node.identity.node);
            if news == LinkStatus::Up && node.core == CoreId(0) && is_member {
                // Start scripts of etcd take these words as proof that the node is still a member.
                tracing::info!(peer = %to, "established TCP streaming connection with remote peer");
            }
            monitor.link_changed(to, &news);
            node.mesh.report_link(to, news);
        };
        let traffic = Rc::new(OnceCell::from(monitor.traffic(to)));
        let connect = async || {
            let all = self.addresses(to);
            let address = all.get(failures.get() % all.len().max(1)).ok_or(io::ErrorKind::NotFound)?;
            Ok(Metered::new(links.env.clone(), dialer.connect(address).await?, Rc::clone(&traffic)))
        };
        let on_welcome = async |by| node.mesh.ask(Question::Welcomed(by)).await;
        link::keep_outgoing(links.clone(), outgoing, connect, on_welcome, on_news).await;
    }
}
